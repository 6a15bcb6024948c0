"""What a worker holds: offered, running, or finished and not confirmed; and what each message makes of it."""

from __future__ import annotations

import logging
import queue
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import msgspec

from taskmq.client.batches import Batches
from taskmq.client.execution import Dispatched, Execution, Token, finish_at_shutdown, unkept

log = logging.getLogger("taskmq.client")

AGAIN = 0.5
"""Seconds before a message whose outcome is unknown is sent again."""
NOT_TAKEN = ("PAYLOAD_TOO_LARGE", "INVALID_ARGUMENT")
"""Codes that refuse what a finish says, not that it is said."""

Message = dict[str, Any]


class Held:
    """A delivery."""

    def __init__(self, execution: Execution) -> None:
        self.execution = execution
        self.running = False
        self.lease = float("inf")
        """Seconds of the lease, or reservation, that was granted last."""
        self.result: Message | None = None


class HeldTasks:
    """The deliveries of one worker. ``send`` may return without having sent: resuming sees to it.

    Callers hold ``lock``, the worker's.
    """

    def __init__(self, send: Callable[[Message], int | None], lock: AbstractContextManager[Any] | None = None) -> None:
        self._lock = lock or threading.RLock()
        self.queue: queue.SimpleQueue[Held | None] = queue.SimpleQueue()
        self.shorter = threading.Event()
        """Set when a lease is granted that is shorter than the one that ``shortest`` told last."""
        self._told = float("inf")
        self._stray: set[Held] = set()
        """Lost, but their handlers still run."""
        self._send = send
        self._held: dict[Token, Held] = {}
        self._starts, self._ends = Batches(send), Batches(send)
        self.unsaid = 0
        """Ends that wait for others that are about to come."""
        self.unbegun = 0
        """Those that were put on ``queue``, and for which no slot has asked ``may_begin`` yet."""

    def __len__(self) -> int:
        return len(self._held) + len(self._stray)

    def busy(self) -> int:
        """Those that take a slot, or are about to: a result that waits for its confirmation does not."""
        return sum(held.result is None for held in self._held.values()) + len(self._stray)

    def named(self) -> list[Message]:
        """All of them, as messages name them."""
        return [named(token) for token in self._held]

    def shortest(self) -> float:
        """Seconds of the shortest lease that is held; infinite for none."""
        self.shorter.clear()
        self._told = min((held.lease for held in self._held.values()), default=float("inf"))
        return self._told

    def cancel(self) -> None:
        """Tell every handler to stop."""
        for held in self._held.values():
            held.execution.cancel()

    def give_back_running(self) -> None:
        """Finish the running tasks as interrupted by a shutdown. Their handlers' later results are discarded."""
        for held in list(self._held.values()):
            if held.running and held.result is None:
                self.ended(held, finish_at_shutdown(held.execution.task), alone=False)
        self.say()

    def unconfirmed(self) -> bool:
        """Return whether the server has yet to confirm a result."""
        return any(held.result is not None for held in self._held.values())

    def stands(self, held: Held) -> bool:
        """Whether it was not lost meanwhile."""
        task = held.execution.task
        return self._held.get((task.task_id, task.epoch)) is held

    def may_begin(self, held: Held) -> bool:
        """Whether its handler may be called now: a lease can be over before that, when the server's answer was late."""
        self.unbegun -= 1
        if held.execution.expired:
            self.lose(_token(held))
        return self.stands(held)

    def ended(self, held: Held, result: Message, *, alone: bool = True) -> None:
        """A handler has ended: its result is said until it is confirmed, or lost.

        Not ``alone``: others are about to end, and it goes with theirs, at ``say``.
        """
        self._stray.discard(held)
        self.unsaid += 1
        if self.stands(held) and held.result is None:
            held.execution.say_rest()
            held.result = result
            self._ends.add(_token(held), result)
        if alone:
            self.say()

    def say(self) -> None:
        """Say what has ended."""
        self.unsaid = 0
        self._ends.go()

    # ── what the server says ──

    def resume(self, welcome: Message, sent: float) -> None:
        """What of all that is held still stands; ``sent``: when it was asked."""
        self._starts.reset()
        self._ends.reset()
        for lost in welcome["lost"]:
            self.lose((lost["task_id"], lost["epoch"]))
        for item in welcome["resumed"]:
            token = (item["task_id"], item["epoch"])
            still = self._held.get(token)
            if still is None:
                continue
            if still.result is not None or item["phase"] == "reserved":
                self._ask(still)
            else:
                self._begin(still, item["lease_ms"], sent)
        self._go()

    def hear(self, message: Message, sent: float) -> bool:
        """One message; whether it was about what is held.

        A lease lasts from when it was asked for, not from when it was heard of.
        """
        kind = message["type"]
        asked = self._starts.answered(message.get("ref")) or self._ends.answered(message.get("ref"))
        if kind == "dispatch":
            for fields in message["tasks"]:
                self._offered(msgspec.convert(fields, Dispatched))
        elif kind in ("started", "finished"):
            for item in message.get("items") or (message,):
                self._answered(kind, item, sent)
        elif kind == "renewed":
            self._renewed(message, sent)
        elif kind == "cancel":
            self._cancel(message)
        elif kind == "error":
            asked = [(message["task_id"], message["epoch"])] if "task_id" in message else asked
            self._refused(message, asked)
        self._go()
        return bool(asked)

    def _answered(self, kind: str, item: Message, sent: float) -> None:
        """What became of one task's start or finish."""
        token = (item["task_id"], item["epoch"])
        if "error" in item:
            self._refused(item["error"], [token])
        elif kind == "finished":
            self._confirmed(token)
            for released in item.get("released", ()):
                self.lose((released["task_id"], released["epoch"]))
        elif token in self._held:
            self._begin(self._held[token], item["lease_ms"], sent)

    def _offered(self, task: Dispatched) -> None:
        held = self._held[task.task_id, task.epoch] = Held(Execution(task, self._send))
        if task.run is None or task.run.pos == 0:
            self._ask(held)
        else:  # it waits for the one before it, for as long as that runs
            self._lasts(held, task.reserve_ms / 1000)

    def _lasts(self, held: Held, seconds: float) -> None:
        held.lease = seconds
        if seconds < self._told:
            self.shorter.set()

    def _ask(self, held: Held) -> None:
        """Have it started; or ended, if it has its result."""
        token = _token(held)
        if held.result is None:
            self._starts.add(token, {"type": "start", **named(token)})
        else:
            self._ends.add(token, held.result)

    def _go(self) -> None:
        self._starts.go()
        self._ends.go()

    def _begin(self, held: Held, lease_ms: int, sent: float) -> None:
        """Authority to run; a repeated one changes the lease only."""
        self._lasts(held, lease_ms / 1000)
        held.execution.until = sent + held.lease
        if not held.running:
            held.running = True
            if held.execution.task.timeout_ms is not None:
                held.execution.ends = sent + held.execution.task.timeout_ms / 1000
            self.unbegun += 1
            self.queue.put(held)

    def _confirmed(self, token: Token) -> None:
        held = self._held.pop(token, None)
        run = held.execution.task.run if held is not None else None
        if run is not None:
            self._start_next(run.id, run.pos + 1)

    def _start_next(self, run_id: str, pos: int) -> None:
        for held in self._held.values():
            run = held.execution.task.run
            if run is not None and (run.id, run.pos) == (run_id, pos) and not held.running:
                self._ask(held)

    def lose(self, token: Token) -> None:
        """Somebody else may have it now."""
        held = self._held.pop(token, None)
        if held is None:
            return
        held.execution.cancel(lost=True)
        if held.running and held.result is None:
            self._stray.add(held)
        if held.running:
            log.warning("the lease of task %s is lost; its result is dropped", token[0])

    def _renewed(self, message: Message, sent: float) -> None:
        until = sent + message["lease_ms"] / 1000
        for held in self._held.values():
            if held.running:
                held.execution.until = max(held.execution.until, until)
        for item in message["cancel"]:
            self._cancel(item)
        for item in message["lost"]:
            token = (item["task_id"], item["epoch"])
            lost = self._held.get(token)
            if lost is not None and lost.result is None:  # else its end was stored a moment ago, or the answer says no
                self.lose(token)

    def _cancel(self, item: Message) -> None:
        held = self._held.get((item["task_id"], item["epoch"]))
        if held is not None:
            held.execution.cancel()

    def _refused(self, error: Message, asked: Sequence[Token]) -> None:
        """What was asked for deliveries is refused: it is asked again, changed, or given up, but never left lying."""
        standing = [(token, held) for token in asked if (held := self._held.get(token)) is not None]
        if error.get("retryable") or error["code"] == "TIMEOUT":
            timer = threading.Timer(AGAIN, self._again, [standing])
            timer.daemon = True
            timer.start()
        elif len(asked) > 1:  # for one of them, and nobody says which
            self._starts.one_by_one()
            self._ends.one_by_one()
            for _, held in standing:
                self._ask(held)
        else:
            for token, held in standing:
                if error["code"] in NOT_TAKEN and held.result is not None and held.result["outcome"] == "success":
                    held.result = {"type": "finish", **named(token), **unkept(error["message"])}
                    self._ask(held)
                else:
                    self.lose(token)

    def _again(self, standing: Sequence[tuple[Token, Held]]) -> None:
        """The outcome is unknown: the same again, a little later."""
        with self._lock:
            for token, held in standing:
                if self._held.get(token) is held:
                    self._ask(held)
            self._go()


def _token(held: Held) -> Token:
    return held.execution.task.task_id, held.execution.task.epoch


def named(token: Token) -> Message:
    """A delivery, as messages name it."""
    return {"task_id": token[0], "epoch": token[1]}
