"""Search for tasks by conditions: newest first or, in a large store, in the order of its sets (``scan.py``).

There is no index of all tasks by id, because it would cost 144 bytes for each task and searches are rare. ``find``
therefore collects the ids of all candidates and reads their records, newest first, until the page is full. If there are
more candidates than ``look`` allows, it scans instead.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

import msgspec

from taskmq.state import TaskState
from taskmq.transport.base import Find, Found
from taskmq.transport.listing import decode_cursor
from taskmq.transport.redis.inspect import PAGE_SIZE
from taskmq.transport.redis.listing import CLAIM, HEADER_BYTES, ID, RedisListings
from taskmq.transport.redis.records import Record
from taskmq.transport.redis.scan import WAITING, ScanCursor, TaskScan, set_of_ended


class RedisFinding(RedisListings):
    """``find``."""

    def find(self, params: Find) -> Found:
        """Return one page of matching tasks."""
        now = self.now()
        queues = self.queue_names() if params.queue is None else [params.queue]
        fits = partial(_fits, params, now)
        walks = params.after is not None and params.after.startswith("[")
        if walks or (params.after is None and params.look is not None and self._how_many(queues, params) > params.look):
            start = decode_cursor(params.after, ScanCursor) or ScanCursor(now)
            return self._page(TaskScan(self, queues, params, start).entries(), fits, params, now)
        queue_of = {
            task_id: queue
            for queue in queues
            for task_id in self._candidates(queue, params)
            if params.after is None or task_id < params.after
        }
        ids = sorted(queue_of, reverse=True)
        found: list[tuple[str, str]] = []
        for at in range(0, len(ids), PAGE_SIZE):
            tasks = [(queue_of[task_id], task_id) for task_id in ids[at : at + PAGE_SIZE]]
            headers = self._stored(tasks, HEADER_BYTES)
            found += [task for task, record in zip(tasks, headers, strict=True) if record is not None and fits(record)]
            if len(found) > params.limit:
                break
        shown = found[: params.limit]
        infos = self._infos([task_id for _, task_id in shown], self._stored(shown), now)
        after = shown[-1][1] if len(found) > params.limit else None
        return Found(tasks=[info for info in infos if info is not None], cursor=after)

    def _how_many(self, queues: Sequence[str], params: Find) -> int:
        """Return the number of tasks in the requested states and in other states that are stored with them."""
        states = set(params.states or TaskState)
        ended = set_of_ended(states)
        total = 0
        if ended:
            total += sum(self._commands([("ZCARD", self._at_queue(queue).of_queue(ended, queue)) for queue in queues]))
        if states & {*WAITING, TaskState.RUNNING}:
            asked = [("HGETALL", self._at_queue(queue).of_queue("counts", queue)) for queue in queues]
            for counts in self._commands(asked):
                total += sum(int(n) for name, n in zip(counts[::2], counts[1::2], strict=True) if name[:1] == b"h")
        return total

    def _candidates(self, queue: str, params: Find) -> Iterator[str]:
        """Yield the ids of a queue's candidates in lifecycle order. A task that changes state may appear twice."""
        states, keys = set(params.states or TaskState), self._at_queue(queue)
        if states & WAITING:
            for what in ("delayed", "retries"):
                yield from self._ids(keys.of_queue(what, queue))
            state = self._state(queue)
            for _, _, key in self._parked([queue]) if state.limited else ():
                yield from self._ids(key)
            for spec in range(1, state.specs + 1) if not params.partition else ():  # "" selects unpartitioned tasks
                yield from self._ids(keys.of_spec("line", spec, queue))
            codes = self._codes(queue) if params.partition is None else [params.partition.encode()]
            for at in range(0, len(codes), PAGE_SIZE):
                lines = [("ZRANGE", keys.partition(queue, code), 0, -1) for code in codes[at : at + PAGE_SIZE]]
                for members in self._runner.commands(lines):
                    yield from (member[ID:].decode() for member in members)
        if TaskState.RUNNING in states:
            yield from self._ids(keys.of_queue("leases", queue), CLAIM + ID)
        if ended := set_of_ended(states):
            yield from self._ids(keys.of_queue(ended, queue), 0)

    def _ids(self, key: bytes, begins: int = ID) -> Iterator[str]:
        """Yield the ids in a set, page by page."""
        at = 0
        while True:
            members = self._runner.command("ZRANGE", key, at, at + 10 * PAGE_SIZE - 1)
            yield from (member[begins:].decode() for member in members)
            if len(members) < 10 * PAGE_SIZE:
                return
            at += len(members)


def _fits(params: Find, now: int, record: Record) -> bool:
    texts = record.texts
    return (
        (params.queue is None or record.queue == params.queue)
        and (not params.states or record.visible_state(now) in params.states)
        and (params.handler is None or texts[b"h"] == params.handler)
        and (params.partition is None or texts.get(b"p", "") == params.partition)
        and (params.tag is None or params.tag in msgspec.json.decode(texts.get(b"g", "[]")))
        and (params.created_from is None or record.cold[b"c"] >= params.created_from)
        and (params.created_to is None or record.cold[b"c"] < params.created_to)
    )
