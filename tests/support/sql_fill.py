"""Re-export ``taskmq.testing.sql_fill``."""

from taskmq.testing.sql_fill import *  # noqa: F403
