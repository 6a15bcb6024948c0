"""Deliveries that leave the server carry a token, and whoever ends or renews one shows it.

In it, signed, is what the store has to know of the delivery. So that needs no look at the database, any server of the
database can read it, and nobody speaks for a delivery that was not given to him. Whether it still holds is decided by
the store, by the epoch, as everywhere.
"""

from __future__ import annotations

import base64
import hmac

import msgspec

from taskmq.message import Delivery

_SIGNATURE = 16


class Held(msgspec.Struct, array_like=True, frozen=True):
    """A delivery as its token has it. ``plain``: it has neither partition nor limit."""

    task_id: str
    epoch: int
    seq: int
    queue_id: str
    lease: int
    plain: bool

    def delivery(self) -> Delivery:
        """As the store knows it."""
        return Delivery(
            id=self.task_id, queue=self.queue_id, handler="", body=b"", priority=0, attempt=1, max_attempts=1,
            epoch=self.epoch, lease_until=0, lease=self.lease, partition=None if self.plain else "", token=self.seq,
        )  # fmt: skip


def sign(key: bytes, environment_id: str, delivery: Delivery) -> str:
    """The token of a delivery as the store has given it."""
    plain = delivery.partition is None and delivery.limit_key is None
    held = Held(delivery.id, delivery.epoch, delivery.token, delivery.queue, delivery.lease, plain)
    content = msgspec.msgpack.encode(held)
    return base64.b64encode(_signature(key, environment_id, content) + content).decode()


def read(key: bytes, environment_id: str, token: str) -> Held | None:
    """The delivery of a token; None for what is no token of this environment."""
    try:
        data = base64.b64decode(token, validate=True)
    except ValueError:
        return None
    signature, content = data[:_SIGNATURE], data[_SIGNATURE:]
    if not hmac.compare_digest(signature, _signature(key, environment_id, content)):
        return None
    return msgspec.msgpack.decode(content, type=Held)


def _signature(key: bytes, environment_id: str, content: bytes) -> bytes:
    """The servers' key signs other things, too."""
    return hmac.digest(key, b"delivery:%b:%b" % (environment_id.encode(), content), "sha256")[:_SIGNATURE]
