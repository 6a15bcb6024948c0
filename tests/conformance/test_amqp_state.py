"""Run the conformance suite on RabbitMQ with a state database."""

from tests.conformance.sampling import sample_each_family
from tests.sizes import exhaustive
from tests.stores.conformance import conformance
from tests.stores.factories import rabbitmq_with_state
from tests.stores.limitations.amqp import WITH_STATE_DB
from tests.support.rabbitmq_server import GROUP

pytestmark = GROUP

globals().update(sample_each_family(conformance(rabbitmq_with_state, limited=WITH_STATE_DB), 4, others=exhaustive))
