"""Explanations for operators: why a task waits, and what is wrong with a deployment."""
