"""Run the conformance scenarios that need neither a fake clock nor inspection of waiting tasks on RabbitMQ."""

from tests.conformance.sampling import sample_each_family
from tests.sizes import extended
from tests.stores.conformance import conformance
from tests.stores.factories import rabbitmq
from tests.stores.limitations.amqp import BROKER_ONLY
from tests.support.rabbitmq_server import GROUP

pytestmark = GROUP

tests = conformance(rabbitmq, limited=BROKER_ONLY)
globals().update(sample_each_family(tests, 8, others=extended))
