"""Run the conformance suite on SQLite."""

from taskmq.transport.registry import open_store
from tests.conformance.sampling import sample_each_family
from tests.sizes import extended
from tests.stores.conformance import conformance

tests = conformance(lambda clock, folder: open_store(f"sqlite:///{folder}/q.db?synchronous=off", clock=clock))
globals().update(sample_each_family(tests, 4, others=extended))
