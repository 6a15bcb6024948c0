"""Run the conformance suite on SQLite."""

from taskmq.testing.conformance import conformance
from taskmq.transport.registry import open_store

globals().update(conformance(lambda clock, folder: open_store(f"sqlite:///{folder}/q.db?synchronous=off", clock=clock)))
