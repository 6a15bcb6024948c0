"""Re-export ``taskmq.testing.silent_proxy``."""

from taskmq.testing.silent_proxy import *  # noqa: F403
