"""``soft_timeout`` raises an exception inside the handler, or is rejected where it cannot."""

import asyncio
import time

import pytest

from taskmq import App, ConfigError, InvalidArgument, Retry, SoftTimeout, TaskFailed

pytestmark = pytest.mark.simulated

app = App("memory://")


class OutOfTime(Exception):
    pass


@app.task(soft_timeout=0.05)
def clean_up() -> str:
    try:
        time.sleep(60)
    except SoftTimeout as error:
        return str(error)
    return "slept"


@app.task(soft_timeout_error=OutOfTime, retry=Retry(max_attempts=1))
def sleep(seconds: float) -> str:
    time.sleep(seconds)
    return "slept"


@pytest.mark.real_time
def test_function_is_interrupted_in_the_processes_pool() -> None:
    handles = [clean_up.enqueue(), sleep.using(soft_timeout=0.05).enqueue(60)]
    in_time, slow = sleep.using(soft_timeout=1).enqueue(0), sleep.enqueue(1.2)
    with app.worker(pool="processes", concurrency=1):
        assert handles[0].result(60) == "the attempt took longer than its soft_timeout of 0.05 s"
        with pytest.raises(TaskFailed, match="OutOfTime"):
            handles[1].result(60)
        assert (in_time.result(60), slow.result(60)) == ("slept", "slept")


@pytest.mark.parametrize("pool", ["threads", "asyncio", "solo"])
def test_coroutine_is_interrupted_and_its_task_group_is_cancelled(pool: str) -> None:
    with App("memory://") as local:

        @local.task(soft_timeout=0.02)
        async def wait() -> bool:
            try:
                async with asyncio.TaskGroup() as group:
                    child = group.create_task(asyncio.sleep(60))
            except SoftTimeout:
                await asyncio.sleep(0.01)
            return child.cancelled()

        @local.task(soft_timeout=0.02, retry=Retry(max_attempts=1))
        async def careless() -> None:
            await asyncio.sleep(60)

        with local.worker(pool=pool):
            assert wait.enqueue().result(1) is True
            with pytest.raises(TaskFailed, match="SoftTimeout: the attempt took longer"):
                careless.enqueue().result(1)


def test_thread_pool_rejects_a_function_with_a_soft_timeout_at_start() -> None:
    with pytest.raises(ConfigError, match=r"clean_up, but pool threads .* use pool processes"):
        app.worker(pool="threads").start()


def test_thread_pool_fails_a_task_with_its_own_soft_timeout_without_running_it() -> None:
    with App("memory://") as local:
        calls: list[int] = []
        record = local.task(name="record")(lambda: calls.append(1))
        with local.worker(), pytest.raises(TaskFailed, match="use pool processes"):
            record.using(soft_timeout=1).enqueue().result(1)
    assert not calls


def test_soft_timeout_is_not_idempotency_content() -> None:
    with App("memory://") as local:
        ref = local.ref("job", key="k")
        first = ref.using(soft_timeout=1).enqueue()
        assert {ref.using(soft_timeout=2).enqueue().id, ref.enqueue().id} == {first.id}
        assert first.info().soft_timeout == 1_000_000


def test_soft_timeout_error_must_be_an_exception_class() -> None:
    with pytest.raises(InvalidArgument, match="not an exception class"):
        App("memory://").task(name="job", soft_timeout_error="late")(print)  # type: ignore[call-overload]
