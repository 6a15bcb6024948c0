"""Run the conformance suite on Redis."""

from taskmq.testing.conformance import conformance
from tests.stores import STORES

globals().update(conformance(STORES["redis"]))
