"""Re-export ``taskmq.testing.pgbouncer``."""

from taskmq.testing.pgbouncer import *  # noqa: F403
