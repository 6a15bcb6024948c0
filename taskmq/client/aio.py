"""``AsyncClient``: the names of ``Client``, awaitable. Nothing is decided here: calls, retries, errors are shared."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any, TypeVar

import httpx2

from taskmq.client import requests
from taskmq.client.models import (
    Firing,
    Hold,
    Identity,
    Limits,
    MadeToken,
    Partition,
    Queue,
    Schedule,
    ScheduleVersion,
    Scope,
    Task,
    Token,
)
from taskmq.client.requests import Call, Duration
from taskmq.client.retries import FAILURES, Configured
from taskmq.errors import TaskMQError

T = TypeVar("T")


class AsyncClient(Configured):
    """``Client`` for asyncio: the same arguments, names and errors."""

    def _open(self, options: dict[str, Any]) -> None:
        self._http = httpx2.AsyncClient(**options)

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close every connection."""
        await self._http.aclose()

    async def _run(self, call: Call[T]) -> T:
        attempts = self._attempts(call)
        while True:
            try:
                async with self._http.stream(**attempts.request()) as response:
                    chunks = [attempts.in_time(chunk) async for chunk in response.aiter_bytes()]
                    return attempts.answer(response, b"".join(chunks))
            except FAILURES as failure:
                await asyncio.sleep(attempts.pause_after(failure))

    async def _pages(self, path: str, kind: type[T], filters: Mapping[str, Any]) -> AsyncIterator[T]:
        cursor: str | None = None
        while True:
            items, cursor = await self._run(requests.list_page(path, kind, {**filters, "cursor": cursor}))
            for item in items:
                yield item
            if cursor is None:
                return

    # ── tasks ──

    async def submit_task(self, key: str, *, handler: str, **options: Any) -> Task:
        """Accept a task; the same key and content again gives the first one, ``duplicate``."""
        return await self._run(requests.submit_task(key, handler, options))

    async def submit_tasks(self, items: Sequence[Mapping[str, Any]]) -> list[Task | TaskMQError]:
        """Accept many, in as few requests as the limits allow; an item's refusal stands in its place."""
        return [answer for call in requests.batches(items) for answer in await self._run(call)]

    async def get_task(self, task_id: str, *, wait: Duration = 0) -> Task:
        """A task, now, or when it has ended or ``wait`` (up to 30 s) is over."""
        return await self._run(requests.get_task(task_id, wait))

    def list_tasks(self, **filters: Any) -> AsyncIterator[Task]:
        """Every task that the filters let through, page by page."""
        return self._pages("/v1/tasks", Task, filters)

    async def cancel_task(self, task_id: str, *, reason: str | None = None) -> Task:
        """Cancel what waits, ask what runs to stop."""
        return await self._run(requests.cancel_task(task_id, reason))

    async def replay_task(
        self, task_id: str, *, expected_replay_count: int | None = None, available_at: datetime | None = None
    ) -> Task:
        """Queue an ended task again, with a new budget."""
        return await self._run(requests.replay_task(task_id, expected_replay_count, available_at))

    async def replay_tasks(self, **options: Any) -> dict[str, Any]:
        """Queue failed tasks of one queue again."""
        return await self._run(requests.replay_tasks(options))

    async def why_task(self, task_id: str) -> list[Hold]:
        """What holds a task back; nothing: it is eligible."""
        return await self._run(requests.why_task(task_id))

    # ── queues ──

    async def create_queue(self, name: str, **options: Any) -> Queue:
        """Make a queue, or find the same one."""
        return await self._run(requests.create_queue(name, options))

    async def get_queue(self, queue_id: str) -> Queue:
        """A queue with its counts."""
        return await self._run(requests.get_queue(queue_id))

    def list_queues(self, **filters: Any) -> AsyncIterator[Queue]:
        """Every queue."""
        return self._pages("/v1/queues", Queue, filters)

    async def update_queue(self, queue_id: str, *, if_match: int | None = None, **options: Any) -> Queue:
        """Change settings; None brings a default back."""
        return await self._run(requests.update_queue(queue_id, if_match, options))

    async def pause_queue(self, queue_id: str) -> Queue:
        """No claim that begins afterwards takes from it."""
        return requests.as_queue(await self._run(requests.queue_action(queue_id, "pause")), {})

    async def resume_queue(self, queue_id: str) -> Queue:
        """The other way round."""
        return requests.as_queue(await self._run(requests.queue_action(queue_id, "resume")), {})

    async def purge_queue(self, queue_id: str, states: Sequence[str] = ("QUEUED", "SCHEDULED", "RETRYING")) -> int:
        """Cancel what waits; how many there were."""
        return int((await self._run(requests.purge_queue(queue_id, states)))["cancelled"])

    async def delete_queue(self, queue_id: str, *, if_match: int | None = None) -> bool:
        """Delete a queue that has nothing unfinished."""
        return bool((await self._run(requests.delete_queue(queue_id, if_match)))["deleted"])

    def list_partitions(self, queue_id: str, **filters: Any) -> AsyncIterator[Partition]:
        """Every live partition."""
        return self._pages(f"/v1/queues/{queue_id}/partitions", Partition, filters)

    async def partition_action(self, queue_id: str, partition: str, action: str) -> dict[str, Any]:
        """pause, resume, release, skip_head or purge."""
        return await self._run(requests.partition_action(queue_id, partition, action))

    # ── schedules ──

    async def create_schedule(self, name: str, definition: Mapping[str, Any], *, paused: bool = False) -> Schedule:
        """Make a schedule, or find the same one. ``definition`` has the fields of the API.

        ``every``, ``jitter``, ``grace`` and a task's durations may be seconds or timedelta, too, and times datetimes.
        """
        return await self._run(requests.create_schedule(name, definition, paused))

    async def add_schedule_version(
        self, schedule_id: str, definition: Mapping[str, Any], *, if_match: int | None = None
    ) -> ScheduleVersion:
        """Another definition, from now on; the same one is no new version."""
        return await self._run(requests.add_schedule_version(schedule_id, definition, if_match))

    async def get_schedule(self, schedule_id: str) -> Schedule:
        """A schedule as it stands."""
        return await self._run(requests.get_schedule(schedule_id))

    def list_schedules(self, **filters: Any) -> AsyncIterator[Schedule]:
        """Every schedule, in the order of their names."""
        return self._pages("/v1/schedules", Schedule, filters)

    def list_schedule_versions(self, schedule_id: str) -> AsyncIterator[ScheduleVersion]:
        """The versions that are kept, the newest first."""
        return self._pages(requests.schedule_path(schedule_id, "/versions"), ScheduleVersion, {})

    async def pause_schedule(self, schedule_id: str) -> Schedule:
        """No tick of it makes a task until it is resumed, nor afterwards."""
        return await self._run(requests.schedule_action(schedule_id, "pause"))

    async def resume_schedule(self, schedule_id: str) -> Schedule:
        """It goes on from now."""
        return await self._run(requests.schedule_action(schedule_id, "resume"))

    async def delete_schedule(self, schedule_id: str, *, if_match: int | None = None) -> bool:
        """Forget a schedule; its tasks stay."""
        return bool((await self._run(requests.delete_schedule(schedule_id, if_match)))["deleted"])

    async def next_firings(self, schedule_id: str, *, count: int = 10) -> list[datetime]:
        """When its next tasks may start."""
        return await self._run(requests.next_firings(schedule_id, count))

    async def preview_trigger(
        self, trigger: Mapping[str, Any], *, count: int = 10, after: datetime | None = None
    ) -> list[datetime]:
        """When this would fire; saves nothing."""
        return await self._run(requests.preview_trigger(trigger, count, after))

    async def run_schedule(self, schedule_id: str, key: str, *, at: datetime | None = None) -> Task:
        """Its task now, once for each key, or for the past tick ``at``, of which there is one."""
        return await self._run(requests.run_schedule(schedule_id, key, at))

    def list_firings(self, schedule_id: str) -> AsyncIterator[Firing]:
        """What became of its last ticks, the newest first."""
        return self._pages(requests.schedule_path(schedule_id, "/firings"), Firing, {})

    # ── tokens ──

    async def create_token(
        self,
        name: str,
        scopes: Iterable[str | Scope],
        *,
        expires_at: datetime | None = None,
        environment_id: str | None = None,
    ) -> MadeToken:
        """Make a token with no more rights than this one's: ``["tasks:read", Scope("tasks:submit", [queue_id])]``."""
        return await self._run(requests.create_token(name, scopes, expires_at, environment_id))

    def list_tokens(self, **filters: Any) -> AsyncIterator[Token]:
        """Every token, newest first; also those that have ended."""
        return self._pages("/v1/tokens", Token, filters)

    async def revoke_token(self, token_id: str) -> bool:
        """End a token, on open connections too."""
        return bool((await self._run(requests.revoke_token(token_id)))["revoked"])

    async def whoami(self) -> Identity:
        """Whom this client's token stands for, and what it may do."""
        return await self._run(requests.whoami())

    # ── quotas ──

    async def limits(self) -> Limits:
        """The quotas of this client's application, and what of them is used."""
        return await self._run(requests.limits())

    async def set_application_limits(self, *, if_match: int | None = None, **quotas: Any) -> Limits:
        """Set all quotas, ``max_running=50, start_rate={"count": 100, "period_ms": 1000}``; others are lifted."""
        return await self._run(requests.set_application_limits(if_match, quotas))
