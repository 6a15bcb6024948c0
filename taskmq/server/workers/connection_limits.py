"""Who may have how many connections. Essay: room for those who come later.

Connections last, so who comes first could take all of a server's places and keep them. Where there are several
applications, one gets a further place only while it has fewer than seven times as many as are free: alone it leaves an
eighth, two that want all get 60 of 128 each, ten get 12, and in between no place is kept from anybody who needs it.
(Switches share their buffers in this way: Choudhury and Hahne, *Dynamic queue length thresholds*, 1998.) A fixed share
for each would leave most places empty, and shutting somebody's connection for another would stop his work.

A worker that has lost its connection while it runs tasks is not refused for this: they would be run again elsewhere.

A quota counts an application's connections to all servers; those of this node are entered into the database for that.
"""

from __future__ import annotations

import asyncio

from taskmq._utils.ids import new_id
from taskmq.server.database import connections
from taskmq.server.database.connections import Full
from taskmq.server.errors import ApiError
from taskmq.server.node import Node
from taskmq.server.permissions import Identity

GREED = 7
"""An application gets a further place while it has fewer than so many times as many as are free."""


def no_place(most: int, current: int) -> ApiError:
    """429 for an application that has as many connections as it may."""
    details = {"limit": "application.connections", "max": most, "current": current}
    return ApiError("QUOTA_EXCEEDED", "the application has as many connections as it may", details=details)


class Places:
    """Who has taken a place. Everything runs on the loop's thread.

    Only where there is a quota does a connection wait for its place, and for a database that may be slow or away.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._taken: dict[str, tuple[str, asyncio.Future[Full | None]]] = {}
        """Place → environment, and the entry into the database, which may be under way."""

    def most(self, free: int) -> int:
        """How many connections to this server an application may have while so many places are free."""
        settings = self._node.settings
        if settings.connections_per_application is not None:
            return settings.connections_per_application
        return GREED * free if self._node.shared else settings.max_connections

    async def take(self, identity: Identity) -> str:
        """A place for one connection more; raises QUOTA_EXCEEDED."""
        place = new_id()
        entry = asyncio.ensure_future(self._enter(identity, place))
        if self._node.quotas.bounds(identity.application_id, "connections"):
            full = await entry
            if full is not None:
                raise no_place(*full)
        self._taken[place] = identity.environment_id, entry
        return place

    async def _enter(self, identity: Identity, place: str) -> Full | None:
        def work() -> Full | None:
            now = self._node.store_of(identity).now()
            with self._node.database.write() as connection:
                return connections.take(connection, identity.application_id, place, now)

        if not self._node.quotas.kept:
            return None
        return await self._node.on_behalf(identity.environment_id, "http", work)

    async def leave(self, place: str) -> None:
        """Give it back; if that fails, it is free a little later."""
        _, entry = self._taken.pop(place)
        await asyncio.wait([entry])
        if entry.exception() is not None or not self._node.quotas.kept:
            return

        def work() -> None:
            with self._node.database.write() as connection:
                connections.leave(connection, place)

        await self._node.on("http", work)

    async def keep(self) -> None:
        """Say that those who have one are still there."""
        taken = {place: environment_id for place, (environment_id, _) in self._taken.items()}

        def work() -> None:
            now = self._node.stores.of(next(iter(taken.values()))).now()
            with self._node.database.write() as connection:
                connections.seen(connection, taken, now)

        if taken and self._node.quotas.kept:
            await self._node.on("http", work)
