"""Re-export ``taskmq.testing.signals``."""

from taskmq.testing.signals import *  # noqa: F403
