"""Deliver tasks to URLs. A push target is a worker that the server calls, instead of one that calls the server."""
