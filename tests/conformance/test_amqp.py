"""Run the conformance scenarios that need neither a fake clock nor inspection of waiting tasks on RabbitMQ."""

from taskmq.testing.conformance import conformance
from taskmq.transport.amqp.limitations import BROKER_ONLY
from tests.stores import rabbitmq
from tests.support.rabbitmq_server import GROUP

pytestmark = GROUP

globals().update(conformance(rabbitmq, limited=BROKER_ONLY))
