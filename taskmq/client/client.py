"""The synchronous HTTP client of a taskmq server."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, TypeVar

import httpx2

from taskmq._handlers.context import about_to_block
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


class Client(Configured):
    """A server, seen with one token. Use it as a context manager, or call ``close``.

    ``url``          else ``TASKMQ_URL``, else the credentials file's
    ``credentials``  ``Credentials``, the path of a file, or None: ``TASKMQ_CREDENTIALS_FILE``
    ``timeout``      seconds for a call with all its retries
    ``max_retries``  further tries of what is safe to send again
    ``transport``    an httpx2 transport, for tests
    ``insecure``     send the token unencrypted to another machine
    ``verify``       for servers whose certificate needs it: a file or folder of certificates, or an ``ssl.SSLContext``

    Raises ConfigError before anything is sent. Safe to use from several threads.
    """

    def _open(self, options: dict[str, Any]) -> None:
        self._http = httpx2.Client(**options)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close every connection."""
        self._http.close()

    def _run(self, call: Call[T]) -> T:
        attempts = self._attempts(call)
        while True:
            try:
                with self._http.stream(**attempts.request()) as response:
                    body = b"".join(map(attempts.in_time, response.iter_bytes()))
                if self._http.is_closed:  # by another thread: the pool forgets a connection that was being opened
                    response.extensions["network_stream"].close()
                return attempts.answer(response, body)
            except FAILURES as failure:
                time.sleep(attempts.pause_after(failure))

    def _pages(self, path: str, kind: type[T], filters: Mapping[str, Any]) -> Iterator[T]:
        cursor: str | None = None
        while True:
            items, cursor = self._run(requests.list_page(path, kind, {**filters, "cursor": cursor}))
            yield from items
            if cursor is None:
                return

    # ── tasks ──

    def submit_task(self, key: str, *, handler: str, **options: Any) -> Task:
        """Accept a task; the same key and content again gives the first one, ``duplicate``."""
        return self._run(requests.submit_task(key, handler, options))

    def submit_tasks(self, items: Sequence[Mapping[str, Any]]) -> list[Task | TaskMQError]:
        """Accept many, in as few requests as the limits allow; an item's refusal stands in its place."""
        return [answer for call in requests.batches(items) for answer in self._run(call)]

    def get_task(self, task_id: str, *, wait: Duration = 0) -> Task:
        """A task, now, or when it has ended or ``wait`` (up to 30 s) is over."""
        if wait:
            about_to_block("get_task(wait=…)", "use an AsyncClient")
        return self._run(requests.get_task(task_id, wait))

    def list_tasks(self, **filters: Any) -> Iterator[Task]:
        """Every task that the filters let through, page by page."""
        return self._pages("/v1/tasks", Task, filters)

    def cancel_task(self, task_id: str, *, reason: str | None = None) -> Task:
        """Cancel what waits, ask what runs to stop."""
        return self._run(requests.cancel_task(task_id, reason))

    def replay_task(
        self, task_id: str, *, expected_replay_count: int | None = None, available_at: datetime | None = None
    ) -> Task:
        """Queue an ended task again, with a new budget."""
        return self._run(requests.replay_task(task_id, expected_replay_count, available_at))

    def replay_tasks(self, **options: Any) -> dict[str, Any]:
        """Queue failed tasks of one queue again."""
        return self._run(requests.replay_tasks(options))

    def why_task(self, task_id: str) -> list[Hold]:
        """What holds a task back; nothing: it is eligible."""
        return self._run(requests.why_task(task_id))

    # ── queues ──

    def create_queue(self, name: str, **options: Any) -> Queue:
        """Make a queue, or find the same one."""
        return self._run(requests.create_queue(name, options))

    def get_queue(self, queue_id: str) -> Queue:
        """A queue with its counts."""
        return self._run(requests.get_queue(queue_id))

    def list_queues(self, **filters: Any) -> Iterator[Queue]:
        """Every queue."""
        return self._pages("/v1/queues", Queue, filters)

    def update_queue(self, queue_id: str, *, if_match: int | None = None, **options: Any) -> Queue:
        """Change settings; None brings a default back."""
        return self._run(requests.update_queue(queue_id, if_match, options))

    def pause_queue(self, queue_id: str) -> Queue:
        """No claim that begins afterwards takes from it."""
        return requests.as_queue(self._run(requests.queue_action(queue_id, "pause")), {})

    def resume_queue(self, queue_id: str) -> Queue:
        """The other way round."""
        return requests.as_queue(self._run(requests.queue_action(queue_id, "resume")), {})

    def purge_queue(self, queue_id: str, states: Sequence[str] = ("QUEUED", "SCHEDULED", "RETRYING")) -> int:
        """Cancel what waits; how many there were."""
        return int(self._run(requests.purge_queue(queue_id, states))["cancelled"])

    def delete_queue(self, queue_id: str, *, if_match: int | None = None) -> bool:
        """Delete a queue that has nothing unfinished."""
        return bool(self._run(requests.delete_queue(queue_id, if_match))["deleted"])

    def list_partitions(self, queue_id: str, **filters: Any) -> Iterator[Partition]:
        """Every live partition."""
        return self._pages(f"/v1/queues/{queue_id}/partitions", Partition, filters)

    def partition_action(self, queue_id: str, partition: str, action: str) -> dict[str, Any]:
        """pause, resume, release, skip_head or purge."""
        return self._run(requests.partition_action(queue_id, partition, action))

    # ── schedules ──

    def create_schedule(self, name: str, definition: Mapping[str, Any], *, paused: bool = False) -> Schedule:
        """Make a schedule, or find the same one. ``definition`` has the fields of the API.

        ``every``, ``jitter``, ``grace`` and a task's durations may be seconds or timedelta, too, and times datetimes.
        """
        return self._run(requests.create_schedule(name, definition, paused))

    def add_schedule_version(
        self, schedule_id: str, definition: Mapping[str, Any], *, if_match: int | None = None
    ) -> ScheduleVersion:
        """Another definition, from now on; the same one is no new version."""
        return self._run(requests.add_schedule_version(schedule_id, definition, if_match))

    def get_schedule(self, schedule_id: str) -> Schedule:
        """A schedule as it stands."""
        return self._run(requests.get_schedule(schedule_id))

    def list_schedules(self, **filters: Any) -> Iterator[Schedule]:
        """Every schedule, in the order of their names."""
        return self._pages("/v1/schedules", Schedule, filters)

    def list_schedule_versions(self, schedule_id: str) -> Iterator[ScheduleVersion]:
        """The versions that are kept, the newest first."""
        return self._pages(requests.schedule_path(schedule_id, "/versions"), ScheduleVersion, {})

    def pause_schedule(self, schedule_id: str) -> Schedule:
        """No tick of it makes a task until it is resumed, nor afterwards."""
        return self._run(requests.schedule_action(schedule_id, "pause"))

    def resume_schedule(self, schedule_id: str) -> Schedule:
        """It goes on from now."""
        return self._run(requests.schedule_action(schedule_id, "resume"))

    def delete_schedule(self, schedule_id: str, *, if_match: int | None = None) -> bool:
        """Forget a schedule; its tasks stay."""
        return bool(self._run(requests.delete_schedule(schedule_id, if_match))["deleted"])

    def next_firings(self, schedule_id: str, *, count: int = 10) -> list[datetime]:
        """When its next tasks may start."""
        return self._run(requests.next_firings(schedule_id, count))

    def preview_trigger(
        self, trigger: Mapping[str, Any], *, count: int = 10, after: datetime | None = None
    ) -> list[datetime]:
        """When this would fire; saves nothing."""
        return self._run(requests.preview_trigger(trigger, count, after))

    def run_schedule(self, schedule_id: str, key: str, *, at: datetime | None = None) -> Task:
        """Its task now, once for each key, or for the past tick ``at``, of which there is one."""
        return self._run(requests.run_schedule(schedule_id, key, at))

    def list_firings(self, schedule_id: str) -> Iterator[Firing]:
        """What became of its last ticks, the newest first."""
        return self._pages(requests.schedule_path(schedule_id, "/firings"), Firing, {})

    # ── tokens ──

    def create_token(
        self,
        name: str,
        scopes: Iterable[str | Scope],
        *,
        expires_at: datetime | None = None,
        environment_id: str | None = None,
    ) -> MadeToken:
        """Make a token with no more rights than this one's: ``["tasks:read", Scope("tasks:submit", [queue_id])]``."""
        return self._run(requests.create_token(name, scopes, expires_at, environment_id))

    def list_tokens(self, **filters: Any) -> Iterator[Token]:
        """Every token, newest first; also those that have ended."""
        return self._pages("/v1/tokens", Token, filters)

    def revoke_token(self, token_id: str) -> bool:
        """End a token, on open connections too."""
        return bool((self._run(requests.revoke_token(token_id)))["revoked"])

    def whoami(self) -> Identity:
        """Whom this client's token stands for, and what it may do."""
        return self._run(requests.whoami())

    # ── quotas ──

    def limits(self) -> Limits:
        """The quotas of this client's application, and what of them is used."""
        return self._run(requests.limits())

    def set_application_limits(self, *, if_match: int | None = None, **quotas: Any) -> Limits:
        """Set all quotas, ``max_running=50, start_rate={"count": 100, "period_ms": 1000}``; others are lifted."""
        return self._run(requests.set_application_limits(if_match, quotas))
