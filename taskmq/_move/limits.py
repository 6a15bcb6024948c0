"""Copy the pauses and settings of limit keys, so that a move starts no task that an operator or a 429 holds back."""

from __future__ import annotations

from typing import cast

from taskmq._actions.limit_definitions import copy_sources
from taskmq.message import DAY
from taskmq.transport.base import Store
from taskmq.transport.protocols.limit_control import ControlsLimits
from taskmq.transport.protocols.transfer import MovingStore

_PAGE = 200
_LONGEST_PAUSE = 3653 * DAY
"""A pause that lasts longer than this has no end."""


def copy_limits(source: MovingStore, target: MovingStore) -> None:
    """Pause each key at the target for as long as it remains paused at the source, and copy the settings."""
    if not isinstance(source, ControlsLimits) or not isinstance(target, ControlsLimits):
        return
    copy_sources(cast(Store, source), cast(Store, target))
    after = ""
    while page := source.busy_limits(after=after, limit=_PAGE):
        now = source.now()
        for info in page:
            if info.paused_until is not None and (remaining := info.paused_until - now) > 0:
                target.pause_limit(info.key, None if remaining > _LONGEST_PAUSE else remaining)
        after = page[-1].key
