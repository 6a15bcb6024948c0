"""What the broker has given us over one channel, and how it is told the ends in few words.

Each acknowledgement costs the broker and the driver as much as a short task costs us, but one can stand for all that
came before it. That is safe only where nothing that is still in hand came earlier; so everything that comes over the
channel is written down here, before anything else is done with it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import Any

from pika.channel import Channel


class Hands:
    """The unacknowledged messages of a channel, by their delivery tags; on the I/O thread."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._tags: dict[int, None] = {}
        """The earliest first: a channel counts upwards."""
        self._last = 0

    def take(self, tag: int) -> None:
        """One has come. Those before it of which nobody was told, for the driver may drop some, stay in hand."""
        for one in range(self._last + 1, tag + 1):
            self._tags[one] = None
        self._last = tag

    def forget(self, tag: int) -> None:
        """One has come that needs no acknowledgement."""
        self.take(tag)
        del self._tags[tag]

    def finish(self, tags: Collection[int]) -> None:
        """The broker may forget these."""
        for tag in tags:
            self._tags.pop(tag, None)
        earliest = next(iter(self._tags), math.inf)
        together = [tag for tag in tags if tag < earliest]
        if together:
            self._channel.basic_ack(max(together), multiple=True)
        for tag in tags:
            if tag > earliest:
                self._channel.basic_ack(tag)

    def give_back(self, tags: Collection[int]) -> None:
        """Others may have these; the earliest comes first again."""
        for tag in sorted(tags):
            self._tags.pop(tag, None)
            self._channel.basic_nack(tag, requeue=True)

    def flush(self, callback: Callable[..., Any]) -> None:
        """Call ``callback`` when the broker has processed every earlier command and its deliveries have arrived."""
        self._channel.basic_qos(prefetch_count=1, callback=callback)

    def drop(self, tag: int) -> None:
        """The broker is to do with this one what its queue says of rejected messages."""
        self._tags.pop(tag, None)
        self._channel.basic_reject(tag, requeue=False)


__all__ = ["Hands"]
