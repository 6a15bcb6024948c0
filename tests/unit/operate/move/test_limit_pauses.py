"""A move keeps the pauses of limit keys."""

import pytest

from taskmq import App, Limit
from taskmq._model.message import DAY
from taskmq._operate.move.run import Move
from tests.stores.factories import STORES


@pytest.mark.parametrize("stores", [("sqlite", "redis"), ("redis", "postgresql"), ("postgresql", "sqlite")], ids=str)
def test_paused_keys_stay_paused_at_the_target(stores, tmp_path):
    source, target = App("memory://"), App("memory://")
    for app, store in zip((source, target), stores, strict=True):
        folder = tmp_path / f"{store}{abs(hash(tmp_path)):x}"
        folder.mkdir()
        app._store = STORES[store](None, folder)
    with source, target:
        for key in ("endless", "timed", "open"):
            source.ref("call").using(limit=Limit(key, budget="100/m", cost=1)).enqueue()
        source.limit("endless").pause()
        source.limit("timed").pause("2d")

        Move(source.store, target.store).run()

        pauses = {info.key: info.paused_until - target.store.now() for info in target.limits() if info.paused_until}
        assert pauses.keys() == {"endless", "timed"}
        assert DAY < pauses["timed"] <= 2 * DAY
        assert pauses["endless"] > 3653 * DAY
