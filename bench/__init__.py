"""Benchmarks. ``make bench`` runs those in ``report/sections.py``, and writes a page that also lists the others.

Each script also runs by itself: ``python -m bench.throughput.worker redis 20000``.
"""
