"""Re-export ``taskmq.testing.rabbitmq_server``."""

from taskmq.testing.rabbitmq_server import *  # noqa: F403
