"""The tables, and the engine that connects to Quorate."""

import os

from sqlalchemy import ForeignKey, create_engine, make_url
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

url = make_url(os.environ["DATABASE_URL"])
engine = create_engine(
    url.set(drivername="sqlite+libsql", query={"secure": str(url.drivername == "https")}),
    connect_args={"auth_token": os.environ["QUORATE_TOKEN"]},
)


class Base(DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "users"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]
    posts: Mapped[list["Post"]] = relationship()


class Post(Base):
    __tablename__ = "posts"
    id: Mapped[int] = mapped_column(primary_key=True)
    author: Mapped[int] = mapped_column(ForeignKey("users.id", ondelete="CASCADE"))
    title: Mapped[str]
