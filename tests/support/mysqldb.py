"""Re-export ``taskmq.testing.mysqldb``."""

from taskmq.testing.mysqldb import *  # noqa: F403
