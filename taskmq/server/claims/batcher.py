"""What the workers of an environment say to its store. Essay: one exchange after the other.

A start, a finish or a claim costs a hand-over to a thread, a transaction and a commit, and a hundred connections send
them at once. So an environment has one exchange with the database under way; what comes meanwhile is kept, and the next
one takes all of it: steps of any number of sessions, and the claims whose turn it is. A lone one waits for nobody; the
groups grow with the load. A worker that says how its tasks have ended and claims the next ones in the same breath gets
both from one transaction, as a worker of the library does.

Steps are done in the order in which they came, and before the claims beside them: what they free is there for these.
Nothing about one task overtakes anything else about it.

A claim that hangs in a lock holds up the steps behind it, of this environment alone. They would mostly meet the same
lock; heartbeats and renewals do not come this way.

Tried: each connection for itself, on eight threads (a third of the rate: a commit and a hand-over each); the same with
the store's own grouping of threads (the commits are shared, the hand-overs and the looks at the lines are not); a
shorter switch interval of the interpreter (no difference).
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from taskmq._utils.ids import is_step
from taskmq.errors import TaskMQError, TransportError
from taskmq.message import Delivery
from taskmq.server.resources import Resources
from taskmq.server.workflows import completed
from taskmq.state import TaskInfo
from taskmq.transport.base import Reserve, Reserved
from taskmq.transport.server_store import End, HandBack, Refusal, ServingStore, Step, StepResult

log = logging.getLogger("taskmq.server")

MOST_STEPS = 500
"""In one exchange."""
GATHERING = 4
"""Rounds of the loop in which a claim that was sent right after a finish is read, and passes the pool."""
LOST = Refusal("lost")

Result = tuple[StepResult, TaskInfo | None]
"""What became of a step; beside a finish that has lost its lease, its task as it is, to tell a repetition."""
Found = tuple[Reserved, bool]
"""What a claim brought, and whether it would have taken more."""


@dataclass(slots=True, eq=False)
class _Wish:
    """Steps of one session that are to be done, or claims. ``done`` gets the answer, or what was raised."""

    done: Callable[[Any], None]
    session: str = ""
    steps: Sequence[Step] = ()
    claims: Callable[[], Sequence[Reserve]] | None = None
    urgent: bool = False
    """It is about a task with a timeout or a deadline."""
    given_up: bool = False
    """Nobody waits for it any more; what is claimed all the same goes back."""


class Exchange:
    """The exchanges of one environment on this node. On the loop's thread.

    Answers are given by calls: who is told of the end of a claim can put the next one into the next exchange.
    """

    def __init__(
        self, resources: Resources, application_id: str, environment_id: str, steps_ended: Callable[[str], None]
    ) -> None:
        self._resources = resources
        self._application = application_id
        self._environment = environment_id
        self._steps_ended = steps_ended
        self._waiting: deque[_Wish] = deque()
        self._brought = 0
        """Tasks of the last claims: as many are expected of the next ones, whatever they ask for."""
        self._task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        """Runs while somebody waits for the exchange that is under way."""

    def steps(
        self, session_id: str, steps: Sequence[Step], done: Callable[[list[Result] | Exception], None], *, urgent: bool
    ) -> None:
        """Do these steps of a session. ``done`` gets what the store raised, or TimeoutError, in place of an answer."""
        self._ask(_Wish(done, session_id, steps, urgent=urgent))
        if urgent:
            self._resources.precedence.hurry(self._application, "steps")

    def claim(self, claims: Callable[[], Sequence[Reserve]], done: Callable[[list[Found] | Exception], None]) -> None:
        """Claim what ``claims`` says when the exchange begins."""
        self._ask(_Wish(done, claims=claims))

    def _ask(self, wish: _Wish) -> None:
        self._waiting.append(wish)
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run())
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self._resources.settings.store_timeout, self._give_up)

    def _give_up(self) -> None:
        """The exchange that is under way hangs; who waits for the next one is told, and may ask again."""
        self._timer, waiting = None, self._waiting
        self._waiting = deque()
        for wish in waiting:
            _tell(wish, TimeoutError())

    async def _run(self) -> None:
        for _ in range(GATHERING):
            await asyncio.sleep(0)
        while self._waiting:
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
            wishes = [self._waiting.popleft()]
            count = len(wishes[0].steps)
            while self._waiting and count + len(self._waiting[0].steps) <= MOST_STEPS:
                wishes.append(self._waiting.popleft())
                count += len(wishes[-1].steps)
            await self._together(wishes)

    async def _together(self, wishes: Sequence[_Wish]) -> None:
        store = self._resources.stores.of(self._environment)
        calls = [(wish.session, wish.steps) for wish in wishes if wish.claims is None]
        claims = [(wish, wish.claims()) for wish in wishes if wish.claims is not None]
        tasks = sum(len(steps) for _, steps in calls) + (self._brought if claims else 0)
        urgent = any(wish.urgent for wish in (*wishes, *self._waiting))
        work = (store, calls, claims)
        try:
            async with self._resources.precedence.turn(self._application, "steps", tasks, urgent=urgent):
                done, found = await self._resources.on_behalf(self._environment, "steps", _exchange, *work)
        except (TransportError, TimeoutError, RuntimeError) as error:
            for wish in wishes:
                wish.given_up = True
                _tell(wish, error)
        except Exception as error:
            if len(wishes) == 1:
                _tell(wishes[0], error)
                return
            for wish in wishes:  # whose fault it is must bear it alone
                await self._together([wish])
        else:
            if claims:
                self._brought = sum(len(got.deliveries) for answers in found for got, _ in answers)
            if any(isinstance(step, End) and is_step(step.task_id) for _, steps in calls for step in steps):
                self._steps_ended(self._environment)
            answers = iter(done), iter(found)
            for wish in wishes:
                _tell(wish, next(answers[wish.claims is not None]))


def _tell(wish: _Wish, answer: object) -> None:
    try:
        wish.done(answer)
    except Exception:
        log.exception("an answer of the store could not be passed on")


# ── on a thread ──


def _exchange(
    store: ServingStore, calls: Sequence[tuple[str, Sequence[Step]]], claims: Sequence[tuple[_Wish, Sequence[Reserve]]]
) -> tuple[list[list[Result]], list[list[Found]]]:
    results, reserved = store.exchange(calls, [claim for _, wanted in claims for claim in wanted])
    pairs = [list(zip(steps, answers, strict=True)) for (_, steps), answers in zip(calls, results, strict=True)]
    late = [step.task_id for answers in pairs for step, result in answers if isinstance(step, End) and result == LOST]
    infos = dict(zip(late, store.get(late), strict=True)) if late else {}
    done = [[(result, infos.get(step.task_id)) for step, result in answers] for answers in pairs]
    got = iter(reserved)
    return done, [[_found(store, wish, claim, next(got)) for claim in wanted] for wish, wanted in claims]


def _found(store: ServingStore, wish: _Wish, claim: Reserve, got: Reserved) -> Found:
    """What a claim has brought, ready for its worker."""
    deliveries = got.deliveries
    emptied = len(deliveries) < claim.limit and not got.more
    if wish.given_up:
        hand_back(store, claim.worker, deliveries)
        return got, emptied
    ready = completed(store, deliveries)
    more = got.more or (bool(deliveries) and not ready)  # they have ended here
    return msgspec.structs.replace(got, deliveries=ready, more=more), emptied


def hand_back(store: ServingStore, session_id: str, deliveries: Sequence[Delivery]) -> None:
    """Return what was claimed and cannot be sent. Blocking."""
    if deliveries:
        try:
            store.steps(session_id, [HandBack(delivery.id, delivery.epoch) for delivery in deliveries])
        except TaskMQError as error:
            log.warning("claimed tasks could not be handed back; their reservation ends: %s", error)
