"""The ``Context`` of a running task: its methods for long tasks, and its stored log."""
