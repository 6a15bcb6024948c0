"""Explain why a task waits or has ended, and search for tasks."""
