"""An asyncpg connection with the DB-API methods that synchronous tests use, so that they can cover that driver."""

import asyncio

import asyncpg

from taskmq._utils.connections import Bridge


class BlockingAsyncpg(Bridge):
    """The connection is its own cursor, and begins a transaction with its first statement."""

    def __init__(self, server, schema):
        self._loop = asyncio.new_event_loop()
        self.connection = self._loop.run_until_complete(
            asyncpg.connect(host=server.folder, user="postgres", server_settings={"search_path": schema})
        )
        self.execute("BEGIN")

    def run(self, start):
        return self._loop.run_until_complete(start(self.connection))

    def execute(self, statement):
        self._rows = self._loop.run_until_complete(self.connection.fetch(statement))

    def fetchall(self):
        return self._rows

    def commit(self):
        self.execute("COMMIT")
        self.execute("BEGIN")

    def rollback(self):
        self.execute("ROLLBACK")
        self.execute("BEGIN")

    def close(self):
        self._loop.run_until_complete(self.connection.close())
        self._loop.close()

    def cursor(self):
        return self

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass
