"""Benchmarks. ``make bench`` runs those in ``report/sections.py``, and writes ``bench/results.md``.

Each script also runs by itself: ``python -m bench.throughput.costs redis 20000``.
"""
