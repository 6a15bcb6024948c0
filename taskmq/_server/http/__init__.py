"""The HTTP API: request parsing, routes and responses."""
