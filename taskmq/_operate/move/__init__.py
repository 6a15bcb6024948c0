"""Move waiting tasks between stores, for ``taskmq move``."""
