"""Child processes that run handlers."""
