"""Measure a fleet: many workers and web processes that serve a thousand customers from one queue."""
