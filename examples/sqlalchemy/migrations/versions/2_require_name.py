"""Require a name. SQLite's way to do this is to rebuild the table."""

from alembic import op

revision = "2"
down_revision = "1"


def upgrade():
    with op.batch_alter_table("users") as batch:
        batch.alter_column("name", nullable=False)


def downgrade():
    with op.batch_alter_table("users") as batch:
        batch.alter_column("name", nullable=True)
