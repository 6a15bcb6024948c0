"""The worker runtime: claim tasks, run handlers, renew leases and shut down. ``worker.py`` has an overview."""
