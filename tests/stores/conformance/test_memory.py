"""Run the conformance suite on SQLite in memory."""

from taskmq._stores.registry import open_store
from tests.stores.scenarios import conformance

LACKS = ("durable", "shared")  # it lives in this process
globals().update(conformance(lambda clock, folder: open_store("memory://", clock=clock), lacks=LACKS))
