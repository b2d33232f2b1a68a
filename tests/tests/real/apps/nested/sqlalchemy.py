from sqlalchemy import select
from sqlalchemy.orm import Session, joinedload, relationship

from models import Post, User, engine

Post.writer = relationship(User, viewonly=True)
with Session(engine) as session:
    user = session.scalars(select(User).options(joinedload(User.posts).joinedload(Post.writer))).unique().one()
print(f"{user.posts[0].title} by {user.posts[0].writer.name}")
