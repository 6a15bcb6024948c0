"""Create the tables of the service and of taskmq."""

import sqlalchemy as sa
from alembic import op

import taskmq.alembic

revision = "initial"
down_revision = None


def upgrade() -> None:
    taskmq.alembic.upgrade(op)
    op.create_table(
        "customers",
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("name", sa.String(100), nullable=False),
        sa.Column("billed_tokens", sa.Integer, nullable=False),
    )
    op.create_table(
        "documents",
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("customer_id", sa.Integer, sa.ForeignKey("customers.id"), nullable=False, index=True),
        sa.Column("task_id", sa.String(32), nullable=False),
    )
    op.create_table(
        "summaries",
        sa.Column("document_id", sa.Integer, sa.ForeignKey("documents.id"), primary_key=True),
        sa.Column("paragraph", sa.Integer, primary_key=True),
        sa.Column("text", sa.Text, nullable=False),
        sa.Column("tokens", sa.Integer, nullable=False),
    )


def downgrade() -> None:
    for table in ("summaries", "documents", "customers"):
        op.drop_table(table)
    taskmq.alembic.downgrade(op)
