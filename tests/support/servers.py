"""Re-export ``taskmq.testing.servers``."""

from taskmq.testing.servers import *  # noqa: F403
