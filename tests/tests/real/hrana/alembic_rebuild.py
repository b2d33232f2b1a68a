"""Rebuilds a parent table with Alembic. Arguments: HOST:PORT/db/NAME and a token."""

import sys

import sqlalchemy
from alembic.migration import MigrationContext
from alembic.operations import Operations

address, token = sys.argv[1:]
engine = sqlalchemy.create_engine(f"sqlite+libsql://{address}", connect_args={"auth_token": token})
with engine.connect() as connection:
    # This has no effect: the driver closes the stream in the request that carries the pragma.
    connection.exec_driver_sql("PRAGMA foreign_keys=off")
    with Operations(MigrationContext.configure(connection)).batch_alter_table("a") as batch:
        batch.alter_column("x", nullable=False)
    connection.commit()
