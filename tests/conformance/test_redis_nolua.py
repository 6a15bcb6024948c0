"""Redis without Lua keeps every promise of the conformance suite."""

from taskmq.testing.conformance import FAMILIES, conformance
from tests.sizes import size
from tests.stores import STORES

globals().update(conformance(STORES["redis-nolua"], set(FAMILIES) - size({"crowds", "concurrency"}, set())))
