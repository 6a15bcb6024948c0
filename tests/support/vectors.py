"""Re-export ``taskmq.testing.vectors``."""

from taskmq.testing.vectors import *  # noqa: F403
