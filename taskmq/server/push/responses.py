"""What a target's answer means for its task, and for the target."""

from __future__ import annotations

import email.utils
import time
from typing import Any, NamedTuple

from taskmq._protocol import strict_json
from taskmq.server.push.connections import Answer

GONE = 410
TOO_MANY_REQUESTS = 429
LATER = (TOO_MANY_REQUESTS, 503)
"""With ``Retry-After`` they ask the server to come back later, and are no failure."""
DOWN = (502, 503, 504)
"""What stands in front of a target says when the target is not there."""
LONGEST_REST = 3600.0
MOST_TOLD = 500
"""Characters of a body in an error."""


class Verdict(NamedTuple):
    """The fields of the task's ``finish`` message, and the effect of a response on the target.

    ``down``       the response did not come from the target itself
    ``rest``       the seconds that the target asked for in ``Retry-After``
    ``throttled``  the target asked for fewer requests without naming a delay
    ``gone``       the target asked for no more requests
    """

    finish: dict[str, Any]
    down: bool = False
    rest: float | None = None
    throttled: bool = False
    gone: bool = False


def judge(answer: Answer) -> Verdict:
    """What an answer means."""
    if 200 <= answer.status < 300:
        return Verdict({"outcome": "success", "result": _result(answer)})
    error = {"type": f"HTTP {answer.status}", "message": (answer.body or b"").decode("utf-8", "replace")[:MOST_TOLD]}
    if answer.status == GONE:
        return Verdict({"outcome": "dead", "error": error, "reason": "gone"}, gone=True)
    after = retry_after(answer.headers.get("retry-after"))
    if after is not None and answer.status in LATER:
        return Verdict({"outcome": "defer", "delay_ms": round(after * 1000)}, rest=after)
    if answer.status == TOO_MANY_REQUESTS:
        return Verdict({"outcome": "defer", "delay_ms": 1000}, throttled=True)
    later = {} if after is None else {"delay_ms": round(after * 1000)}
    return Verdict({"outcome": "retry", "error": error, **later}, down=answer.status in DOWN)


def no_answer(error: BaseException) -> Verdict:
    """A request that was sent, and of which nobody knows what became."""
    timed_out = isinstance(error, TimeoutError)
    told = {"type": "Timeout" if timed_out else "NoAnswer", "message": "no answer in time" if timed_out else str(error)}
    return Verdict({"outcome": "retry", "error": told}, down=True)


def retry_after(text: str | None) -> float | None:
    """Seconds, from a number of them or a date; at least one, at most an hour."""
    if text is None:
        return None
    if text.isascii() and text.isdigit():
        seconds = float(text[:9])
    else:
        try:
            seconds = email.utils.parsedate_to_datetime(text).timestamp() - time.time()
        except (ValueError, OverflowError):
            return None
    return min(LONGEST_REST, max(1.0, seconds))


def _result(answer: Answer) -> Any:
    """The body, if it is JSON and no more than a result may be."""
    kind = answer.headers.get("content-type", "").partition(";")[0].strip().lower()
    if not answer.body or not (kind == "application/json" or kind.endswith("+json")):
        return None
    try:
        value = strict_json.loads(answer.body)
        strict_json.check_depth(value, None)
    except strict_json.NotStrict:
        return None
    return value
