"""Plumbing that knows nothing about tasks: clocks, text, annotations and the platform."""
