"""How workflows are built, started and purged."""
