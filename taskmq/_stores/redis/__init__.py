"""The Redis and Valkey store. Each operation is one Lua script on the server; ``store.py`` explains the design."""
