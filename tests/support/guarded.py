"""Re-export ``taskmq.testing.guarded``."""

from taskmq.testing.guarded import *  # noqa: F403
