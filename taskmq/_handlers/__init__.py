"""Support for declaring and calling handlers: signatures, argument conversion, context and hooks.

The modules around ``journal.py`` implement long tasks. ``long_tasks.py`` is their entry point.
"""
