"""The content digest of an idempotency key is stable across versions of taskmq."""

import pytest

from taskmq import App, Limit, Retry
from taskmq._model.message import Message

send = App("memory://", retry=Retry(max_attempts=3)).ref("h", queue="q", key="k")
BARE = "353f8e695fb16a99af75a877d183ff72"
LABELLED = send.using(headers={"traceparent": "1"}, tags=["t", "u"], timeout=5)
LADEN = send.using(
    priority=3,
    delay=5,
    partition="!p",
    limit=Limit("l", 2),
    retry=Retry(max_attempts=4, cap="5m"),
    expires=60,
    retention=9,
    headers={"a": "b"},
)


@pytest.mark.parametrize(
    ("message", "expected_digest"),
    [
        (send.message(1, a="x"), BARE),
        (LABELLED.message(1, a="x"), "dca00f5b431e2cda604437371668a4bc"),
        (LADEN.message(), "c32108e16ee09a7f21888887c88434b2"),
    ],
    ids=["bare", "labelled", "laden"],
)
def test_stores_keep_the_digest_that_earlier_versions_compare(message: Message, expected_digest: str) -> None:
    """During a rolling deployment publishers of both versions know one another's keys, whatever labels they send."""
    assert message.digests()[0] == expected_digest


def test_key_outliving_record_is_stored_without_labels() -> None:
    """A later enqueue can then detect that only a header differs. Digests of earlier versions are recognized too."""
    both = (BARE, "dca00f5b431e2cda604437371668a4bc")
    assert LABELLED.using(key_ttl="25h").message(1, a="x").digests() == both
    assert LABELLED.using(key_ttl="23h").message(1, a="x").digests() == both[::-1]
