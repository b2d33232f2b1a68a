"""Runs all pending migrations in one transaction."""

from alembic import context

from models import Base, engine

with engine.begin() as connection:
    # The driver would begin the transaction only at the first change of a row.
    connection.connection.driver_connection.executescript("BEGIN")
    context.configure(connection=connection, target_metadata=Base.metadata, render_as_batch=True)
    context.run_migrations()
