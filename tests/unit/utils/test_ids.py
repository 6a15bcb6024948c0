"""Task ids."""

from types import SimpleNamespace
from uuid import RFC_4122, UUID

import pytest

from taskmq._model import ids


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    fake_time = SimpleNamespace(ms=1_800_000_000_000, time_ns=lambda: fake_time.ms * 1_000_000)
    for name, value in {"time": fake_time, "_last_ms": 0, "_last_id": 0}.items():
        monkeypatch.setattr(ids, name, value)
    return fake_time


def test_an_id_is_a_uuid_7_of_its_millisecond(clock: SimpleNamespace) -> None:
    for _ in range(100):
        clock.ms += 1
        parsed = UUID(text := ids.new_id())
        assert (parsed.hex, parsed.version, parsed.variant, parsed.int >> 80) == (text, 7, RFC_4122, clock.ms)


def test_ids_increase_despite_clock_changes(clock: SimpleNamespace) -> None:
    new_ids = [ids.new_id(), ids.new_id()]
    clock.ms -= 5000
    new_ids.append(ids.new_id())
    new_ids += [ids.new_id() for _ in range(3)]
    assert new_ids == sorted(set(new_ids))
    assert {len(task_id) for task_id in new_ids} == {32}


def test_counting_from_the_highest_random_start_keeps_the_variant(
    clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ids, "os", SimpleNamespace(urandom=lambda size: b"\xff" * size))
    parsed_ids = [UUID(ids.new_id()) for _ in range(3)]
    assert parsed_ids == sorted(set(parsed_ids))
    assert {(parsed.version, parsed.variant, parsed.int >> 80) for parsed in parsed_ids} == {(7, RFC_4122, clock.ms)}
