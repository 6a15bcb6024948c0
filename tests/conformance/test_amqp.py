"""RabbitMQ keeps the promises that need neither a clock to turn nor a look at waiting tasks."""

from taskmq.testing.conformance import conformance
from taskmq.transport.amqp.limitations import BROKER_ONLY
from tests.stores import rabbitmq
from tests.support.rabbitmq_server import GROUP

pytestmark = GROUP

globals().update(conformance(rabbitmq, limited=BROKER_ONLY))
