"""How fast taskmq is, and what it needs. ``make bench`` writes the answers into ``docs/benchmarks.md``.

``page`` asks the questions of that page. For each there is a script, which can be run by itself, too: ``publish``,
``worker``, ``start``, ``scale``, ``ordered``, ``workflows``, ``schedules``, ``cluster``, ``server``, ``memory``,
``others``.

By hand:

``instructions``        does a change make plain tasks dearer, on any store? Counts, so other work does not disturb it
``metrics``             what part of a plain task is the counting for metrics?
``workflow_kills``      does the callback of a large batch run once, although its workers are killed?
``redis_instructions``  the same for each verb of the scripts on Redis
``redis_hold``          how long may one of these scripts hold the server?
``redis_source``        against the library whose partitions taskmq's model takes up
"""
