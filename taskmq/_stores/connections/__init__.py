"""Helpers for the stores that connect to a server: passwords, connection errors and mistaken URLs."""
