"""Migrates `products` with Alembic. Arguments: HOST:PORT/db/NAME, a token, and `rebuild` or `add`."""

import sys

import sqlalchemy as sa
from alembic.migration import MigrationContext
from alembic.operations import Operations

address, token, step = sys.argv[1:]
engine = sa.create_engine(f"sqlite+libsql://{address}", connect_args={"auth_token": token})
with engine.connect() as connection:
    operations = Operations(MigrationContext.configure(connection))
    if step == "rebuild":
        with operations.batch_alter_table("products", recreate="always") as batch:
            batch.alter_column("stock", type_=sa.Text)
            batch.drop_column("note")
    else:
        operations.add_column("products", sa.Column("listed", sa.Boolean, server_default=sa.true()))
    connection.commit()
