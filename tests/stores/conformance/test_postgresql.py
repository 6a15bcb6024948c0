"""Run the conformance suite on the oldest tested PostgreSQL."""

from tests.stores.factories import STORES
from tests.stores.scenarios import conformance

globals().update(conformance(STORES["postgresql"]))
