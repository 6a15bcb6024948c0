"""Group commit: an interrupt or fork in one caller must not block the others."""

import gc
import os
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from itertools import count

import pytest

from taskmq._stores.common.group_commit import Group, GroupCall
from taskmq.errors import TaskMQError

WAIT = 10


class Interrupted(BaseException):
    """Stands for Ctrl-C."""


class Desk:
    """Echoes each call's request, blocks while ``gate`` is closed, and can be interrupted once."""

    def __init__(self) -> None:
        self.gate = threading.Event()
        self.inside = threading.Event()
        self.interrupt = False
        self.groups: list[list[str]] = []
        self.group: Group[str, str] = Group(self.together)

    def together(self, calls: Sequence[GroupCall[str, str]]) -> None:
        self.inside.set()
        assert self.gate.wait(WAIT)
        if self.interrupt:
            self.interrupt = False
            raise Interrupted
        self.groups.append([call.request for call in calls])
        for call in calls:
            call.answer(call.request)

    def start(self, request: str, answers: dict[str, object]) -> threading.Thread:
        """Start a caller. An uppercase request is a long one."""

        def work() -> None:
            try:
                answers[request] = self.group.call(request, request.isupper())
            except BaseException as error:
                answers[request] = type(error)

        thread = threading.Thread(target=work)
        thread.start()
        return thread

    def wait_for(self, waiting: int) -> None:
        while self.group.waiting() < waiting:
            threading.Event().wait(0.001)


def test_leader_interrupt_does_not_reach_followers() -> None:
    desk, answers = Desk(), {}  # type: tuple[Desk, dict[str, object]]
    first = desk.start("first", answers)
    desk.inside.wait(WAIT)
    followers = [desk.start(name, answers) for name in "abc"]
    desk.wait_for(3)
    desk.interrupt = True
    desk.gate.set()
    for thread in [first, *followers]:
        thread.join(WAIT)
    assert answers == {"first": Interrupted, "a": "a", "b": "b", "c": "c"}
    assert desk.group.call("later") == "later"


def test_a_short_call_waits_for_one_long_one_at_most() -> None:
    """Long ones are made alone, and in turns with the short ones that have come meanwhile."""
    desk, answers = Desk(), {}  # type: tuple[Desk, dict[str, object]]
    threads = [desk.start("A", answers)]
    desk.inside.wait(WAIT)
    for number, name in enumerate("BCabDc", 1):
        threads.append(desk.start(name, answers))
        desk.wait_for(number)
    desk.gate.set()
    for thread in threads:
        thread.join(WAIT)
    assert desk.groups == [["A"], ["a", "b", "c"], ["B"], ["C"], ["D"]]


def test_members_of_an_interrupted_group_are_called_again() -> None:
    """Also those whose call was under way when their leader was interrupted."""
    desk, answers = Desk(), {}  # type: tuple[Desk, dict[str, object]]
    first = desk.start("first", answers)
    desk.inside.wait(WAIT)
    followers = [desk.start(name, answers) for name in "abc"]
    desk.wait_for(3)

    original, interrupted = desk.together, []

    def once(calls: Sequence[GroupCall[str, str]]) -> None:
        if len(calls) == 3 and not interrupted:
            interrupted.append(calls[0].request)
            raise Interrupted
        original(calls)

    desk.group._together = once
    desk.gate.set()
    for thread in [first, *followers]:
        thread.join(WAIT)
    leader = interrupted[0]
    other_results = {name: name for name in "abc" if name != leader}
    assert answers == {"first": "first", leader: Interrupted, **other_results}


def test_interrupted_waiter_leaves_queue() -> None:
    desk, answers = Desk(), {}  # type: tuple[Desk, dict[str, object]]
    first = desk.start("first", answers)
    desk.inside.wait(WAIT)

    class Impatient:
        def acquire(self) -> bool:
            raise Interrupted

        def release(self) -> None:
            pass

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("taskmq._stores.common.group_commit._held_lock", Impatient)
        with pytest.raises(Interrupted):
            desk.group.call("gone")
    second = desk.start("second", answers)
    desk.wait_for(1)
    desk.gate.set()
    first.join(WAIT)
    second.join(WAIT)
    assert answers == {"first": "first", "second": "second"}
    assert desk.groups == [["first"], ["second"]]


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("at", range(6))
def test_interrupted_single_caller_releases_leadership(at: int, fails: bool) -> None:
    entered = count()

    def together(calls: Sequence[GroupCall[str, str]]) -> None:
        if fails:
            raise TaskMQError("refused")
        calls[0].answer("done")

    def interrupt(*_: object) -> None:
        if next(entered) == at:
            raise Interrupted

    group, before = Group(together), sys.gettrace()
    gc.disable()  # or a finalizer might get the interrupt
    with suppress(Interrupted, TaskMQError):
        try:
            sys.settrace(interrupt)
            group.call("a")
        finally:
            sys.settrace(before)
            gc.enable()
    assert group._leader is None


def test_forked_child_starts_without_waiters() -> None:
    desk, answers = Desk(), {}  # type: tuple[Desk, dict[str, object]]
    first = desk.start("first", answers)
    desk.inside.wait(WAIT)
    child = os.fork()
    if child == 0:
        desk.gate.set()
        os._exit(0 if desk.group.call("child") == "child" else 1)
    assert os.waitpid(child, 0)[1] == 0
    desk.gate.set()
    first.join(WAIT)
    assert answers == {"first": "first"}
