"""Re-export ``taskmq.testing.mariadb_server``."""

from taskmq.testing.mariadb_server import *  # noqa: F403
