"""Copy the pauses of limit keys, so that a move does not start tasks that an operator or a 429 has stopped."""

from __future__ import annotations

from taskmq.message import DAY
from taskmq.transport.limit_control import ControlsLimits
from taskmq.transport.transfer import MovingStore

_PAGE = 200
_LONGEST_PAUSE = 3653 * DAY
"""A pause that lasts longer than this has no end."""


def copy_limit_pauses(source: MovingStore, target: MovingStore) -> None:
    """Pause each key at the target for as long as it remains paused at the source."""
    if not isinstance(source, ControlsLimits) or not isinstance(target, ControlsLimits):
        return
    after = ""
    while page := source.busy_limits(after=after, limit=_PAGE):
        now = source.now()
        for info in page:
            if info.paused_until is not None and (remaining := info.paused_until - now) > 0:
                target.pause_limit(info.key, None if remaining > _LONGEST_PAUSE else remaining)
        after = page[-1].key
