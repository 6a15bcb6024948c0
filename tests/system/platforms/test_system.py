"""The platform module's portable parts, and schedules on a machine without a time zone database."""

import re
import select
import sys
import zoneinfo
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest

import taskmq
from taskmq._rules import cron
from taskmq._utils import system
from taskmq.errors import InvalidArgument


def test_only_the_platform_module_tests_the_platform() -> None:
    files = Path(taskmq.__file__).parent.rglob("*.py")
    folders = {file.parent.name for file in files if re.search(r"\b(sys\.platform|os\.name)\b", file.read_text())}
    assert folders == {"system"}


def test_waker_works_without_poll(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(select, "poll")
    with closing(system.Waker()) as waker:
        poller = system.poller(waker.read_fd)
        assert poller.poll(0) == []
        waker.set()
        assert poller.poll(None) == [(waker.read_fd, system.READ)]
        waker.wait(None)
        assert poller.poll(0) == []
    waker.set()


@pytest.fixture
def no_zone_database(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for name in ["tzdata", *(name for name in sys.modules if name.startswith("tzdata."))]:
        monkeypatch.setitem(sys.modules, name, None)
    zoneinfo.reset_tzpath([])
    zoneinfo.ZoneInfo.clear_cache()
    cron._zone.cache_clear()
    yield
    zoneinfo.reset_tzpath()


@pytest.mark.usefixtures("no_zone_database")
@pytest.mark.parametrize("name", ["UTC", "Etc/UTC"])
def test_cron_in_utc_needs_no_zone_database(name: str) -> None:
    ticks = cron.ticks("0 3 * * *", cron.zone(cron.check_zone(name)), datetime(2030, 1, 1, tzinfo=UTC))
    assert next(ticks) == datetime(2030, 1, 1, 3, tzinfo=UTC)


@pytest.mark.usefixtures("no_zone_database")
def test_other_zone_without_database_recommends_tzdata() -> None:
    with pytest.raises(InvalidArgument, match="pip install tzdata"):
        cron.check_zone("Atlantic/Azores")
