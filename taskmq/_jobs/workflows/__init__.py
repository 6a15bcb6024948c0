"""Build, start and purge workflows."""
