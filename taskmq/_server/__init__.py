"""The server: an HTTP and WebSocket API for a SQL store, with authentication, quotas and fair claims."""
