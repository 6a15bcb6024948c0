"""Run the conformance suite on the memory store."""

from taskmq.testing.conformance import conformance
from taskmq.transport.registry import open_store

LACKS = ("durable", "shared")  # it lives in this process
globals().update(conformance(lambda clock, folder: open_store("memory://", clock=clock), lacks=LACKS))
