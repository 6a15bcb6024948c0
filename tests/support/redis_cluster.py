"""Re-export ``taskmq.testing.redis_cluster``."""

from taskmq.testing.redis_cluster import *  # noqa: F403
