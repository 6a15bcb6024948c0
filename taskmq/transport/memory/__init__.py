"""The in-process store, and the reference implementation that the other stores are tested against."""

from taskmq.transport.memory.transport import MemoryTransport, open_url

__all__ = ["MemoryTransport", "open_url"]
