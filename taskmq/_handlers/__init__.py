"""Calling a user's function: signatures, conversion, encryption, hooks and resources."""
