"""The queue's rules as pure functions, without clocks, randomness, locks or I/O.

* ``order``: The order of tasks within one ready list.
* ``partition_fairness``: Which partition of a queue goes next.
* ``partition_settings``: Whether a task or an operator decides a partition's settings.
* ``claim``: Which tasks one claim takes, across all queues.
* ``lease``: What happens to a task when its lease expires.
* ``transitions``: Where a task goes when its delivery ends.
* ``key_usage``: Whether a limit key has room for a task.
* ``key_line``: Which waiting task gets that room. ``parked_lists`` has the values that stores keep for it.
* ``schedule``, ``cron``, ``workflow``, ``checkpoints``: The rules of schedules, workflows and long tasks.
"""
