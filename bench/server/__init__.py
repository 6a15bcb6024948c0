"""Measure the server. It runs in a separate process, and this process sends HTTP and WebSocket requests.

It has its default settings, except that single submits are measured without the limit on a token's request rate. The
baselines are the library and a bare Starlette app, on the same kind of database.

python -m bench.server [sqlite] [postgresql] [PART…] [SECONDS]
"""
