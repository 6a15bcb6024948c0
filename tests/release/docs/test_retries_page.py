"""The handlers and policies of docs/guides/retries.md behave as the page says."""

import re
from urllib.error import HTTPError

import pytest

from tests.release.docs.code_blocks import page_text


@pytest.fixture
def page(open_example) -> dict:
    """Return the page's names. A download answers with the status that is its URL."""
    names = open_example("shop.py", "retries")

    def download(url: str) -> str:
        if url != "200":
            with HTTPError(url, int(url), "", {"Retry-After": "120"}, None) as error:
                raise error
        return "tea,4"

    names["download"] = download
    return names


@pytest.mark.parametrize(
    ("handler", "status", "period", "state", "attempts"),
    [
        ("load_offers", "500", "131s", "FAILED", 5),
        ("load_stock", "404", "1h", "FAILED", 1),
        ("load_discount", "200", "1h", "FAILED", 1),
        ("load_discount", "500", "1d", "FAILED", 50),
        ("load_catalogue", "429", "250s", "RETRYING", 3),
        ("load_catalogue", "429", "2h", "FAILED", 50),
    ],
)
def test_handler_uses_its_attempts(page: dict, handler, status, period, state, attempts) -> None:
    handle = page[handler].enqueue(status)
    page["sandbox"].run(period, raise_errors=False)
    assert (handle.state(), handle.info().attempt) == (state, attempts)


def test_deferred_task_expires_at_its_deadline(page: dict) -> None:
    handle = page["load_report"].using(deadline="6h").enqueue("404")
    page["sandbox"].run("7h")
    assert handle.state() == "EXPIRED"


@pytest.mark.parametrize(
    ("row", "min_minutes", "max_minutes"),
    [
        ("never", 0, 0),
        ("for a few seconds", 0, 0.1),
        ("for about 100 minutes", 50, 160),
        ("for about ten hours", 300, 900),
        ("nine times, a minute apart", 9, 9.1),
    ],
)
def test_policy_of_the_table_lasts_as_long_as_it_says(page: dict, row, min_minutes, max_minutes) -> None:
    (policy,) = re.findall(rf"^\| {row} \| `(.+)` \|$", page_text("retries"), re.MULTILINE)
    handle = page["load_prices"].using(retry=eval(policy, page)).enqueue("500")
    page["sandbox"].run("1d", raise_errors=False)
    task = handle.info()
    assert min_minutes <= (task.finished_at - task.created_at) / 60e6 <= max_minutes
