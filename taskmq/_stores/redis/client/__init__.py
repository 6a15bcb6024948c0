"""The Redis client layer: connections, scripts and errors."""
