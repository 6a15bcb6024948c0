"""The Redis client layer: connections, Sentinel, replicas, scripts and errors."""
