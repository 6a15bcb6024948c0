"""Benchmarks. ``make bench`` runs those in ``sections.py`` and writes ``benchmarks.md``, which lists the others.

Each script also runs by itself: ``python -m bench.worker redis 20000``. These are for work on taskmq itself:

``instructions``        the instructions that a plain task costs on each store, which other load does not affect
``metrics``             the share of a plain task that metrics cost
``workflow_kills``      whether the callback of a large workflow runs once while its workers are killed
``redis_instructions``  the instructions of each Redis script
``redis_hold``          the longest time for which a script blocks Redis
``redis_source``        a comparison with the library from which taskmq's partitions derive
"""
