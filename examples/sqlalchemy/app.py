"""Adds a user with a post, and prints the number of posts of each author."""

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from models import Post, User, engine

with Session(engine) as session:
    session.add(User(name="Ada", posts=[Post(title="Hello")]))
    session.commit()
    for name, posts in session.execute(select(User.name, func.count()).join(Post).group_by(User.name)):
        print(f"{name}: {posts} post(s)")
