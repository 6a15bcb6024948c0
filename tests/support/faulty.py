"""Re-export ``taskmq.testing.faulty``."""

from taskmq.testing.faulty import *  # noqa: F403
