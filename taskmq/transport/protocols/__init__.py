"""The optional store protocols, each with the rules that its implementations share. See ``features.py``."""
