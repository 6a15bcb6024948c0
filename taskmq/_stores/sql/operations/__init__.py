"""The store's operations, implemented with a ``Session`` and the rules in ``taskmq._rules``."""
