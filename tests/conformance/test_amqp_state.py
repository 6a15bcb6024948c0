"""RabbitMQ with a database beside it also keeps the promises that need a memory."""

from taskmq.testing.conformance import conformance
from taskmq.transport.amqp.limitations import REMEMBERING
from tests.stores import remembering
from tests.support.rabbitmq_server import GROUP

pytestmark = GROUP

globals().update(conformance(remembering, limited=REMEMBERING))
