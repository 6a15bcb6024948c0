"""The values that stores take and return. ``base.Store`` has the operations."""
