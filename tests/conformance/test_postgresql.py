"""Run the conformance suite on the oldest tested PostgreSQL."""

from taskmq.testing.conformance import conformance
from tests.stores import STORES

globals().update(conformance(STORES["postgresql"]))
