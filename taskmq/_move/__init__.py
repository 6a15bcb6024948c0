"""The transfer of waiting tasks between stores, for ``taskmq move``."""
