"""The rules for the end of a task and of its steps and children ("The end of a job" in internals.md).

Only this package calls the store operations that cancel, retry, skip and delete tasks.
"""
