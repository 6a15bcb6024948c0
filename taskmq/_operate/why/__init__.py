"""Diagnostics for operators: explain why a task is waiting, and find problems in a deployment."""
