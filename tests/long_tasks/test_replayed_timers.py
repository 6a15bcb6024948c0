"""The timers of asyncio and the cancellations that they cause have the same effect in every run."""

import asyncio
import time
from contextlib import suppress

import pytest

from taskmq import App, Retry, TaskFailed, current
from taskmq._long_tasks import concurrency, replay

pytestmark = pytest.mark.simulated


def run_twice(body, pool="threads", **options):
    """Return the results of a coroutine function before and after a suspension."""
    results = []
    with App("memory://", defaults="1.2") as app:

        @app.task(retry=Retry(max_attempts=1), **options)
        async def handler():
            results.append(await body())
            await current().asleep("pause", 2)

        with app.worker(pool=pool):
            handler.enqueue().result(600)
    return results


def step(name, seconds=0):
    return current().acheckpoint(name, asyncio.sleep, seconds, name)


async def with_timeout(call, seconds):
    async with asyncio.timeout(seconds):
        return await call


async def with_cancel(call, seconds):
    await asyncio.wait([branch := asyncio.create_task(call)], timeout=seconds)
    if branch.cancel():
        raise TimeoutError
    return branch.result()


async def step_or_fallback(name, duration, seconds, limit=with_timeout):
    try:
        return await limit(step(name, duration), seconds)
    except TimeoutError:
        return await step(f"not {name}")


async def start_timers_apart(limit):
    async def branch():
        await step("prepare", 0.8)
        return await step_or_fallback("b", 0.3, 0.6, limit)

    return await asyncio.gather(step_or_fallback("a", 9, 1), branch())


def delay_loading(monkeypatch, seconds):
    load = replay.Failures.load
    monkeypatch.setattr(replay.Failures, "load", lambda self: time.sleep(seconds) or load(self))


@pytest.mark.parametrize("pool", ["threads", "asyncio"])
@pytest.mark.parametrize("limit", [with_timeout, asyncio.wait_for])
def test_stored_result_does_not_time_out_behind_a_repeated_timeout(limit, pool):
    assert run_twice(lambda: start_timers_apart(limit), pool) == [["not a", "b"]] * 2


async def run_steps_or_fallback(limit, inner_limit, inner_seconds):
    """Reach the shared timeout 10 s after the start of the second step."""

    async def run_steps():
        await step("first", 40)
        return await step_or_fallback("second", 99, inner_seconds, inner_limit)

    try:
        return await limit(run_steps(), 50)
    except TimeoutError:
        return await step("fallback")


@pytest.mark.parametrize("pool", ["threads", "asyncio"])
@pytest.mark.parametrize("limit", [with_timeout, asyncio.wait_for])
@pytest.mark.parametrize("inner_limit", [with_timeout, asyncio.wait_for])
@pytest.mark.parametrize(("inner_seconds", "result"), [(None, "fallback"), (10.5, "fallback"), (9, "not second")])
def test_same_timer_expires_although_a_replay_skips_a_long_step(limit, inner_limit, inner_seconds, result, pool):
    assert run_twice(lambda: run_steps_or_fallback(limit, inner_limit, inner_seconds), pool) == [result] * 2


def test_same_timer_expires_while_a_branch_stays_busy():
    async def body():
        heartbeat = asyncio.create_task(asyncio.sleep(999))
        try:
            return await run_steps_or_fallback(with_timeout, with_timeout, 15)
        finally:
            heartbeat.cancel()

    assert run_twice(body) == ["fallback"] * 2


def test_shared_timeout_lets_another_await_finish_in_a_replay():
    async def run_steps():
        await step("first", 8)
        await step("second", 99)

    async def body():
        lookup = asyncio.create_task(asyncio.sleep(5, "value"))
        with pytest.raises(TimeoutError):
            await with_timeout(asyncio.gather(lookup, run_steps()), 10)
        return await step(lookup.result())

    assert run_twice(body) == ["value"] * 2


@pytest.mark.parametrize("limit", [with_timeout, asyncio.wait_for])
def test_shared_timeout_that_starts_after_its_steps_is_repeated(limit):
    async def limit_later(call, seconds):
        branch = asyncio.create_task(call)
        await asyncio.sleep(1)
        return await limit(branch, seconds)

    assert run_twice(lambda: run_steps_or_fallback(limit_later, with_timeout, None)) == ["fallback"] * 2


def test_timeout_that_new_code_has_extended_still_expires():
    seconds = iter([5, 50])
    assert run_twice(lambda: step_or_fallback("a", 99, next(seconds))) == ["not a"] * 2


def test_timeout_that_new_code_has_disabled_does_not_expire():
    seconds = iter([5, None])
    with pytest.raises(TaskFailed, match="this run does not cancel it"):
        run_twice(lambda: step_or_fallback("a", 99, next(seconds)))


@pytest.mark.parametrize("limit", [with_timeout, asyncio.wait_for])
def test_timeout_of_a_cleanup_after_another_timeout_is_repeated(limit):
    async def book():
        try:
            await step("book", 99)
        finally:
            await step_or_fallback("release", 99, 2, limit)

    async def body():
        with pytest.raises(TimeoutError):
            await limit(book(), 5)
        return await step("fallback")

    assert run_twice(body, timeout=10) == ["fallback"] * 2


def test_outer_timeout_has_the_same_time_left_after_a_shared_timeout():
    async def body():
        try:
            async with asyncio.timeout(52):
                await run_steps_or_fallback(with_timeout, with_timeout, None)
                await asyncio.sleep(5)
                return await step("charge")
        except TimeoutError:
            return await step("refund")

    assert run_twice(body) == ["refund"] * 2


def test_shared_timeout_is_repeated_while_the_body_of_a_task_group_waits():
    async def limit_group(call, seconds):
        async with asyncio.timeout(seconds), asyncio.TaskGroup() as group:
            branch = group.create_task(call)
            while not branch.done():
                with suppress(TimeoutError):
                    await with_timeout(asyncio.Event().wait(), 3)
        return branch.result()

    assert run_twice(lambda: run_steps_or_fallback(limit_group, with_timeout, 15)) == ["fallback"] * 2


def test_timeout_is_found_in_a_helper_that_gets_the_task_group_as_an_argument():
    async def run_group():
        async with asyncio.TaskGroup() as group:
            await step("first", 40)
            group.create_task(step("second", 99))
            await asyncio.Event().wait()

    async def run_or_fallback(call):
        with pytest.raises(TimeoutError):
            await with_timeout(call, 50)
        return await step("fallback")

    assert run_twice(lambda: run_or_fallback(run_group())) == ["fallback"] * 2


def test_middle_one_of_three_timers_is_repeated():
    def body():
        return asyncio.wait_for(run_steps_or_fallback(with_timeout, asyncio.wait_for, 15), 200)

    assert run_twice(body) == ["fallback"] * 2


def test_outer_timer_does_not_replace_one_that_new_code_has_removed():
    inner_seconds = iter([5, None])

    async def limit_if_set(call, seconds):
        return await (call if seconds is None else with_timeout(call, seconds))

    with pytest.raises(TaskFailed, match="this run does not cancel it"):
        run_twice(lambda: run_steps_or_fallback(with_timeout, limit_if_set, next(inner_seconds)))


@pytest.mark.parametrize("limit", [with_timeout, asyncio.wait_for])
@pytest.mark.parametrize("loop_turns", range(3))
def test_shared_timeout_that_expires_as_a_step_begins_is_repeated(limit, loop_turns):
    stalls = iter([20, 0])

    async def run_steps():
        await step("first", 40)
        time.sleep(next(stalls))  # noqa: ASYNC251 - the timer must become due while the loop is blocked
        for _ in range(loop_turns):
            await asyncio.sleep(0)
        await step("second", 99)

    async def body():
        with pytest.raises(TimeoutError):
            await limit(run_steps(), 50)
        return await step("fallback")

    assert run_twice(body) == ["fallback"] * 2


def test_own_timer_that_overtakes_a_replay_ends_the_attempt():
    with pytest.raises(TaskFailed, match=r"'b' was cancelled before .* with asyncio\.timeout"):
        run_twice(lambda: start_timers_apart(with_cancel))


@pytest.mark.parametrize("limit", [with_timeout, with_cancel])
def test_immediate_cancellation_does_not_delay_the_replay_of_a_task_group(limit):
    async def reject():
        await asyncio.sleep(0.1)
        raise ValueError

    async def group():
        try:
            async with asyncio.TaskGroup() as branches:
                branches.create_task(step("a", 0.5))
                branches.create_task(current().acheckpoint("b", reject))
        except ExceptionGroup:
            return await step("not a")

    results = run_twice(lambda: asyncio.gather(group(), step_or_fallback("x", 1, 0, limit)), timeout=5)
    assert results == [["not a", "not x"]] * 2


@pytest.mark.parametrize("limit", [with_timeout, asyncio.wait_for, with_cancel])
def test_slow_read_does_not_start_the_fallback_of_a_stored_result(monkeypatch, limit):
    delay_loading(monkeypatch, 2)
    with pytest.raises(TaskFailed, match="'a' was cancelled before it got its stored outcome"):
        run_twice(lambda: step_or_fallback("a", 0, 1, limit))


@pytest.mark.parametrize("pool", ["threads", "asyncio"])
def test_timeout_of_the_task_interrupts_a_slow_read(monkeypatch, pool):
    durations = []

    async def body():
        began_at = time.monotonic()
        try:
            await step("a")
        finally:
            durations.append(round(time.monotonic() - began_at))

    delay_loading(monkeypatch, 20)
    with pytest.raises(TaskFailed, match=r"(?i)time"):
        run_twice(body, pool, timeout=3)
    assert durations == [0, 3]


def test_fallback_does_not_wait_for_the_thread_of_a_cancelled_step(monkeypatch):
    async def body():
        with pytest.raises(TimeoutError):
            await with_timeout(current().acheckpoint("slow", time.sleep, 10), 1)
        return await with_timeout(current().acheckpoint("fallback", int, "1"), 1)

    monkeypatch.setattr(concurrency, "MAX_THREAD_STEPS", 1)
    assert run_twice(body) == [1, 1]


@pytest.mark.parametrize(("layer_count", "width"), [(14, 3), (1200, 1)])
def test_replay_finishes_with_many_tasks_that_await_each_other(layer_count, width):
    async def run_after(name, dependencies):
        await asyncio.gather(*dependencies)
        return await step(name)

    async def body():
        layer = [asyncio.create_task(step(name)) for name in "ab"]
        for depth in range(layer_count):
            layer = [asyncio.create_task(run_after(f"{depth}-{index}", layer)) for index in range(width)]
        return len(await asyncio.gather(*layer))

    assert run_twice(body) == [width] * 2


def test_paused_timer_keeps_a_deadline_that_has_not_passed():
    async def branch():
        try:
            async with asyncio.timeout(8):
                await step("b", 7)
                await step("c", 5)
        except TimeoutError:
            return await step("not c")

    async def body():
        return await asyncio.gather(step_or_fallback("a", 99, 6), branch())

    assert run_twice(body, timeout=10) == [["not a", "not c"]] * 2


@pytest.mark.parametrize("change", ["extend", "disable"])
def test_handler_can_reschedule_a_paused_timer(change):
    async def branch(number, timer):
        await step(f"s{number}", 0.1 * number)
        if number == 1:
            timer.reschedule(timer.when() + 5 if change == "extend" else None)

    async def body():
        async with asyncio.timeout(2) as timer:
            await asyncio.gather(*(branch(number, timer) for number in range(4)))
            return await asyncio.sleep(3, "finished")

    assert run_twice(body) == ["finished"] * 2
