"""Definitions that the server and its clients share: strict JSON, error codes, times and the credentials file."""
