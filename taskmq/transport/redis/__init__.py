"""The Redis and Valkey store. Each operation is one Lua script on the server; ``transport.py`` explains the design."""
