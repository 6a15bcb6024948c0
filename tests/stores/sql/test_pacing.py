"""The pauses between the slices of bulk work."""

import time
from contextlib import closing

import pytest

from taskmq._stores.registry import open_store
from tests.stores.sql.helpers import claim, enqueue


@pytest.mark.simulated
@pytest.mark.parametrize(("has_claims", "duration"), [(False, 0.5), (True, 0.8)])
def test_bulk_work_pauses_only_while_tasks_start(tmp_path, has_claims, duration):
    with closing(open_store(f"sqlite:///{tmp_path}/tasks.db")) as store:
        enqueue(store, 5)
        began = time.monotonic()
        for _ in range(5):
            store._pacer.run(lambda: time.sleep(0.1))
            if has_claims:
                claim(store, 1)
        assert time.monotonic() - began == pytest.approx(duration, abs=0.02)
