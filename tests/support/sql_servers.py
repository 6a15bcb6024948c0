"""Re-export ``taskmq.testing.sql_servers``."""

from taskmq.testing.sql_servers import *  # noqa: F403
