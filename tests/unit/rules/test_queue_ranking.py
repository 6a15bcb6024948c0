"""A claim that opens only the first few of many queues picks the same tasks as one that opens all."""

from collections.abc import Sequence

from hypothesis import given, settings
from hypothesis import strategies as st

from taskmq._model.validation import MAX_PRIORITY
from taskmq._rules import claim
from taskmq._rules.queue_ranking import in_turn

PRIORITIES = st.lists(st.sampled_from([0, 0, 0, 5]), min_size=1, max_size=6)
QUEUES = st.lists(
    st.tuples(st.sampled_from([1, 1, 2, 7]), st.integers(0, 40), PRIORITIES, st.booleans(), st.booleans()),
    min_size=1,
    max_size=12,
)
"""Weight, tasks that were claimed, priorities of those that wait; whether it ages; whether it is opened anyhow."""
Wanted = tuple[int, int, list[int], bool, bool]


def _queue(number: int, spec: Wanted) -> claim.Queue:
    weight, served, priorities, aging, _ = spec
    keys = [(MAX_PRIORITY - priority, 0, 100 * number + at, 1) for at, priority in enumerate(priorities)]
    flow = claim.Flow(claim.UNPARTITIONED, keys=sorted(keys), read=None)
    return claim.Queue(f"q{number}", flows=[], plain=flow, weight=weight, served=served, aging=aging)


def _line(queue: claim.Queue) -> tuple[int, float, str]:
    return queue.band(), queue.served / queue.weight, queue.name


def _taken(picks: Sequence[claim.Pick]) -> list[tuple[str, claim.Key, float]]:
    return [(queue.name, key, queue.served) for queue, _, key in picks]


@settings(max_examples=150)
@given(QUEUES, st.integers(1, 6))
def test_top_ranked_queues_give_same_claims_as_all(specs: list[Wanted], n: int) -> None:
    want = _taken(claim.choose([_queue(number, spec) for number, spec in enumerate(specs)], n))
    queues = [_queue(number, spec) for number, spec in enumerate(specs)]
    actual_picks: list[claim.Pick] = []
    while len(actual_picks) < len(want):
        turns = in_turn(_line(queue) for queue in queues if queue.best() is not None)
        wished = n - len(actual_picks)
        chosen = {line.name for line in turns[:wished]}.union(q.name for q in queues if specs[int(q.name[1:])][4])
        unopened = turns[wished] if len(turns) > wished else None
        picks = claim.choose([queue for queue in queues if queue.name in chosen], wished, unopened=unopened)
        assert picks, "a claim took nothing, and so would the next"
        actual_picks += picks
    assert _taken(actual_picks) == want
