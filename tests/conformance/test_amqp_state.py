"""Run the conformance suite on RabbitMQ with a state database."""

from taskmq.transport.amqp.limitations import WITH_STATE_DB
from tests.conformance.sampling import sample_each_family
from tests.sizes import exhaustive
from tests.stores.conformance import conformance
from tests.stores.factories import rabbitmq_with_state
from tests.support.rabbitmq_server import GROUP

pytestmark = GROUP

globals().update(sample_each_family(conformance(rabbitmq_with_state, limited=WITH_STATE_DB), 4, others=exhaustive))
