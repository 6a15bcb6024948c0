"""The claim pool's unit cases U1 to U16 of the protocol, with their exact figures.

In U1, U2 and U7 a connection finds something each time. There the four statements a second bind it only with the
setting that counts every claim; these cases are tried both ways.
"""

from collections import Counter

import pytest

from taskmq._server.claims.actions import Accepted, Cancelled, Empty, Error, Rejected, Release, SendTasks, Start
from taskmq._server.claims.driver import AllBut
from taskmq._server.claims.scheduler import ClaimPool
from tests.unit.server.pool_simulation import Conn, Node


@pytest.fixture(params=[True, False], ids=["claims, then polls", "polls, then claims"])
def eager(request: pytest.FixtureRequest) -> bool:
    return bool(request.param)


def many(app: str, connections: int, queues: int = 1, namespaces: int = 1) -> list[Conn]:
    return [Conn(f"{app}{i}", app, (f"{app}-q{i % queues}",), f"{app}-ns{i % namespaces}") for i in range(connections)]


def node(conns: list[Conn], eager: bool, slots: int = 4, *, every: bool = False) -> Node:
    simulation = Node(ClaimPool(slots=slots, every=every), eager=eager)
    for conn in conns:
        simulation.conns[conn.name] = conn
        admission = simulation.pool.request(0.0, conn.name, conn.app, conn.ns, conn.queues, conn.caps, conn.rk, 1)
        assert isinstance(admission, Accepted)
        simulation.asked[admission.id] = conn.name
    simulation.poll()
    return simulation


@pytest.mark.parametrize(("every", "turns"), [(False, "AB" * 50), (True, "AB" * 4 + "A" * 92)])
def test_u1_single_connection_is_not_starved_by_hundred(eager: bool, every: bool, turns: str) -> None:
    """With one slot, the single connection of B alternates with those of A; where every claim counts, four times."""
    n = node(many("A", 100, 50) + many("B", 1), eager, slots=1, every=every)
    n.run(1.0)
    assert n.apps() == turns


@pytest.mark.parametrize(("every", "turns"), [(False, 100), (True, 4)])
def test_u2_an_application_never_has_two_statements_and_its_queues_take_turns(
    eager: bool, every: bool, turns: int
) -> None:
    """Free slots win A no second statement at a time, and each of its fifty queues gets two turns."""
    n = node(many("A", 100, 50) + many("B", 1), eager, every=every)
    n.run(1.0)
    assert Counter(n.apps()) == {"A": 100, "B": turns}
    assert n.most["A"] == 1
    queues = Counter(n.conns[name].queues for name in n.starts() if n.conns[name].app == "A")
    assert len(queues) == 50
    assert set(queues.values()) == {2}


def test_u3_more_queues_and_connections_win_no_turns(eager: bool) -> None:
    """A with fifty queues and a hundred connections alternates strictly with B, which has one queue and twenty."""
    n = node(many("A", 100, 50) + many("B", 20), eager, slots=1)
    n.run(1.0)
    assert n.apps() == "AB" * 50


def test_u4_more_namespaces_win_no_turns(eager: bool) -> None:
    """An application with twenty namespaces gets as many turns as one with a single namespace."""
    n = node(many("A", 20, namespaces=20) + many("B", 20), eager, slots=1)
    n.run(0.2)
    assert Counter(n.apps()) == {"A": 10, "B": 10}


def test_u5_six_applications_share_four_slots_in_turn(eager: bool) -> None:
    """No application gets its next turn before each of the others has had one."""
    apps = "ABCDEF"
    n = node([conn for app in apps for conn in many(app, 10)], eager)
    n.run(0.1)
    assert n.apps() == (apps * 7)[:40]
    assert list(Counter(n.apps()).values()) == [7, 7, 7, 7, 6, 6]


def test_u6_queues_take_turns_and_connections_within_them(eager: bool) -> None:
    """A queue with one connection gets as many turns as a queue with three."""
    n = node([Conn(f"c{i}", "A", ("q1",)) for i in (1, 2, 3)] + [Conn("c4", "A", ("q2",))], eager)
    n.run(0.08)
    assert n.starts() == ["c1", "c4", "c2", "c4", "c3", "c4", "c1", "c4"]


def test_u7_successful_claims_are_not_throttled_by_default(eager: bool) -> None:
    """Only where every claim counts, its fifth one within a second starts when the next second begins."""
    n = node([Conn("c", "A")], eager)
    n.run(2.0)
    assert n.times("Start", "c") == [round(i / 100, 2) for i in range(200)]
    n = node([Conn("c", "A")], eager, every=True)
    n.run(2.0)
    assert n.times("Start", "c") == [0.0, 0.01, 0.02, 0.03, 1.0, 1.01, 1.02, 1.03]


def test_empty_claims_are_limited_to_four_per_second() -> None:
    """An event that may unblock tasks wakes the request four times. A new task always wakes it immediately."""
    n = quiet()
    n.at(0.0, lambda: n.claim(Conn("c", "A")))
    for i in range(1, 9):
        n.at(i / 10, lambda: n.pool.wake(n.now, "ns", "q", is_certain=False))
        n.at(i / 10, n.poll)
    n.at(0.85, lambda: n.pool.wake(n.now, "ns", "q"))
    n.at(0.85, n.poll)
    n.run(0.95)
    assert n.times("Start", "c") == [0.0, 0.1, 0.2, 0.3, 0.85]


def test_task_wakes_only_claims_with_its_handler() -> None:
    """A claim without its handler stays parked, and what is known of its emptiness stays known."""
    n = quiet()
    n.claim(Conn("c1", "A", caps=frozenset({"h1"})))
    n.claim(Conn("c2", "A", caps=frozenset({"h2", "h3"})))
    n.run(0.1)
    n.pool.wake(n.now, "ns", "q", {"h3"})
    n.poll()
    n.run(0.2)
    assert n.starts() == ["c1", "c2", "c2"]


def test_task_wakes_claims_that_exclude_other_handlers() -> None:
    """Who takes all but some handlers is woken by the rest, and not by those."""
    n = quiet()
    n.claim(Conn("c", "A", caps=AllBut({("h1", "")})))
    n.run(0.1)
    for handler in ("h1", "h2"):
        n.pool.wake(n.now, "ns", "q", {(handler, "")})
        n.poll()
        n.run(n.now + 0.1)
        assert len(n.starts()) == (1 if handler == "h1" else 2)


def test_partial_claim_marks_queue_empty() -> None:
    pool, (first,) = pool_with("c")
    pool.poll(0.0)
    assert pool.complete(0.01, first, 1, emptied=True) == [SendTasks(first, 1)]
    second = pool.request(0.02, "c", "c", "ns", ["q"], ["h"], False, 1)
    assert isinstance(second, Accepted)
    assert pool.poll(0.02) == []
    pool.wake(0.5, "ns", "q")
    assert pool.poll(0.5) == [Start(second.id)]


def quiet(pool: ClaimPool | None = None) -> Node:
    """A node whose store has nothing, and whose connections claim once."""
    return Node(pool or ClaimPool(), store=lambda _: 0, again=False)


def test_u8_empty_result_is_cached_for_one_cycle() -> None:
    """A second claim on an empty queue asks the store only when the first one's empty answer is a second old."""
    n = quiet()
    n.at(0.2, lambda: n.claim(Conn("c1", "A")))
    n.at(0.3, lambda: n.claim(Conn("c2", "A")))
    n.run(2.0)
    assert n.log == [
        (0.2, "Start", "c1"),
        (1.2, "Empty", "c1"),
        (1.21, "Start", "c2"),
        (1.3, "Empty", "c2"),
    ]


def test_u9_wake_retries_parked_claim() -> None:
    """Its statement starts at the moment of the wake, and not at the end of the cycle."""
    n = quiet()
    n.at(0.2, lambda: n.claim(Conn("c1", "A")))

    def task() -> None:
        n.store = lambda _: 1
        n.pool.wake(n.now, "ns", "q")
        n.poll()

    n.at(0.5, task)
    n.run(1.0)
    assert n.log == [(0.2, "Start", "c1"), (0.5, "Start", "c1"), (0.51, "SendTasks", "c1")]


def test_u10_empty_result_racing_wake_is_discarded() -> None:
    """A statement during which something arrived is run again, and its empty answer is not remembered."""
    n = quiet()
    n.at(0.2, lambda: n.claim(Conn("c1", "A")))
    n.at(0.205, lambda: n.pool.wake(n.now, "ns", "q"))
    n.run(0.215)
    assert n.times("Start", "c1") == [0.2, 0.21]
    assert not n.pool._empties


@pytest.mark.parametrize("other", [Conn("c2", "A", caps=frozenset({"h2"})), Conn("c2", "A", rk=True)])
def test_u11_empty_result_is_cached_per_capability_set(other: Conn) -> None:
    """A claim with another capability, or with support for resource keys, asks the store itself."""
    n = quiet()
    n.claim(Conn("c1", "A"))
    n.at(0.1, lambda: n.claim(other))
    n.run(0.5)
    assert n.starts() == ["c1", "c2"]


def test_u12_identical_claims_share_one_statement() -> None:
    """Two equal claims on an empty queue cost one statement, and both are answered when the cycle ends."""
    n = quiet()
    n.claim(Conn("c1", "A"))
    n.claim(Conn("c2", "A"))
    n.run(1.5)
    assert n.log == [(0.0, "Start", "c1"), (1.0, "Empty", "c1"), (1.0, "Empty", "c2")]


def test_identical_claims_are_batched_in_arrival_order() -> None:
    """Up to 100 tasks are shared in arrival order. A request that gets none waits as after an empty query."""
    pool = ClaimPool()
    ids = []
    for conn, n, handler in (("a", 40, "h"), ("b", 40, "g"), ("c", 50, "h"), ("d", 20, "h"), ("e", 10, "h")):
        admission = pool.request(0.0, conn, "A", "ns", ["q"], [handler], False, n)
        assert isinstance(admission, Accepted)
        ids.append(admission.id)
    a, b, c, _, e = ids
    assert pool.poll(0.0) == [Start(a)]
    assert pool.attach_matching(a) == [c, e]
    assert (pool.in_flight, pool.poll(0.0)) == (1, [])
    pool.remove_connection(0.0, "e")
    assert pool.complete(0.01, a, 40) == [SendTasks(a, 40)]
    assert pool.complete(0.01, c, 0) == []
    assert pool.complete(0.01, e, 3) == [Release(e, 3)]
    assert pool.poll(0.01) == [Start(b)]
    assert pool.complete(0.02, b, 1) == [SendTasks(b, 1)]
    assert pool.poll(0.02) == []  # c's empty answer is one for d, too
    pool.wake(0.03, "ns", "q")
    assert pool.poll(0.03) == [Start(c)]


def test_while_another_application_waits_each_claim_has_its_own_turn() -> None:
    """With one slot, A's second claim does not come along with its first one as long as B has had no turn."""
    pool, ids = ClaimPool(slots=1), []
    for conn, app in (("a1", "A"), ("a2", "A"), ("b", "B")):
        admission = pool.request(0.0, conn, app, app, ["q"], ["h"], False, 1)
        assert isinstance(admission, Accepted)
        ids.append(admission.id)
    a1, a2, b = ids
    assert (pool.poll(0.0), pool.attach_matching(a1)) == ([Start(a1)], [])
    pool.complete(0.01, a1, 1)
    assert (pool.poll(0.01), pool.attach_matching(b)) == ([Start(b)], [])
    pool.complete(0.02, b, 1)
    assert pool.poll(0.02) == [Start(a2)]


def pool_with(*conns: str, app: str = "A") -> tuple[ClaimPool, list[int]]:
    pool = ClaimPool()
    ids = []
    for conn in conns:
        admission = pool.request(0.0, conn, app or conn, "ns", ["q"], ["h"], False, 1)
        assert isinstance(admission, Accepted)
        ids.append(admission.id)
    return pool, ids


def test_u13_tasks_of_closed_connection_are_released() -> None:
    pool, (claim,) = pool_with("c1")
    assert pool.poll(0.0) == [Start(claim)]
    pool.remove_connection(0.005, "c1")
    assert pool.complete(0.01, claim, 3) == [Release(claim, 3)]
    assert (pool.in_flight, pool.pending) == (0, 0)


def test_u14_claims_are_limited_per_node_and_connection() -> None:
    pool, _ = pool_with(*(f"c{i}" for i in range(128)))
    assert pool.request(0.0, "c128", "B", "ns", ["q"], ["h"], False, 1) == Rejected("NODE_CLAIMS")
    assert pool.request(0.0, "c0", "A", "ns", ["q"], ["h"], False, 1) == Rejected("CLAIM_PENDING")


def test_u15_shutdown_cancels_queued_and_finishes_running_claims() -> None:
    """Claims in line are cancelled, those whose statement runs are answered, and new ones are refused."""
    pool, ids = pool_with(*"abcdef", app="")
    assert pool.poll(0.0) == [Start(claim) for claim in ids[:4]]
    assert pool.shutdown(0.005) == [Cancelled(claim) for claim in ids[4:]]
    assert pool.complete(0.01, ids[0], 2) == [SendTasks(ids[0], 2)]
    assert pool.complete(0.01, ids[1], 0) == [Empty(ids[1])]
    assert pool.poll(0.01) == []
    assert pool.request(0.02, "g", "g", "ns", ["q"], ["h"], False, 1) == Rejected("SHUTTING_DOWN")


def test_u16_wake_reaches_only_claims_on_its_queue() -> None:
    """A wake for queue b restarts the claim on a and b, and not the one on a alone."""
    n = quiet()
    n.claim(Conn("c1", "A", ("a", "b")))
    n.claim(Conn("c2", "A", ("a",)))
    n.run(0.1)
    assert n.starts() == ["c1", "c2"]
    n.pool.wake(n.now, "ns", "b")
    n.poll()
    n.run(0.2)
    assert n.starts() == ["c1", "c2", "c1"]


def test_failed_statement_frees_slot_and_is_not_cached() -> None:
    pool, (first, second) = pool_with("c1", "c2")
    pool.poll(0.0)
    assert pool.fail(0.01, first, OSError()) == [Error(first, "UNAVAILABLE")]
    assert pool.poll(0.01) == [Start(second)]
    assert not pool._empties


def test_reconnecting_does_not_bypass_claim_throttle() -> None:
    """What is claimed for a connection that has left counts as nothing found: four times a second."""
    pool = ClaimPool()
    for i in range(6):
        admission = pool.request(0.0, "c", "A", "ns", ["q"], ["h"], False, 1)
        assert isinstance(admission, Accepted)
        started = pool.poll(0.01 * i)
        assert len(started) == (1 if i < 4 else 0)
        pool.remove_connection(0.01 * i, "c")
        if started:
            assert pool.complete(0.01 * i, admission.id, 1) == [Release(admission.id, 1)]
