"""Runs all pending migrations in one transaction, with foreign keys off."""

from alembic import context

from models import Base, engine

with engine.begin() as connection:
    # Alembic rebuilds a table by dropping it, which needs foreign keys off. The driver forgets a
    # pragma unless the same call also begins a transaction.
    connection.connection.driver_connection.executescript("PRAGMA foreign_keys = OFF; BEGIN")
    context.configure(connection=connection, target_metadata=Base.metadata, render_as_batch=True)
    context.run_migrations()
    if violation := connection.exec_driver_sql("PRAGMA foreign_key_check").first():
        raise RuntimeError(f"the migration violates a foreign key: {violation}")
