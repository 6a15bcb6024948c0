"""Run the conformance suite on RabbitMQ with a state database."""

from taskmq.testing.conformance import conformance, scenarios
from taskmq.testing.rabbitmq_server import GROUP
from taskmq.transport.amqp.limitations import BROKER_ONLY, WITH_STATE_DB
from tests.sizes import TEST_ALL
from tests.stores import rabbitmq_with_state

pytestmark = GROUP

tests = conformance(rabbitmq_with_state, limited=WITH_STATE_DB)
# make test leaves out the scenarios that test_amqp.py runs without a database, and every second of the others.
repeated = {f"test_{name}" for name in scenarios()} & conformance(rabbitmq_with_state, limited=BROKER_ONLY).keys()
sample = [name for name in tests if name not in repeated][::2]
globals().update({name: test for name, test in tests.items() if TEST_ALL or name in sample})
