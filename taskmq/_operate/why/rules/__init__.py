"""Evaluate the rules that decide when a task runs. ``explain.py`` applies them in order."""
