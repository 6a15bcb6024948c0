"""A connection that reads the usual delivery in one step.

A message comes as three frames, and pika takes each through a dozen calls: for a short task, more than all that the
worker itself does. So a delivery that is here as a whole, with one frame of body and no headers, goes straight to its
consumer. Every other frame goes to pika, in the order in which they came.
"""

from __future__ import annotations

import struct

from pika.adapters.select_connection import SelectConnection
from pika.spec import FRAME_BODY, FRAME_HEADER, FRAME_METHOD, Basic, BasicProperties

_FRAME = struct.Struct(">BHI")
"""Kind, channel and size; the content follows, and one byte that ends it."""
_AROUND = _FRAME.size + 1
_DELIVER = struct.pack(">I", Basic.Deliver.INDEX)
_HEADER = struct.Struct(">BHI4xQH2x")
"""The same with the size of the body and which properties there are, up to the text of ``message_id``."""
_PLAIN = BasicProperties.FLAG_DELIVERY_MODE | BasicProperties.FLAG_MESSAGE_ID


class QuickConnection(SelectConnection):
    """Of such a delivery, consumers are told only its tags, ``message_id`` and body."""

    _rest = b""
    """The beginning of a frame."""

    def _on_data_available(self, data_in: bytes) -> None:
        data, self._rest, at = self._rest + data_in, b"", 0
        if not self.is_open or self._frame_buffer:  # it may not be a broker, or pika is in the middle of a frame
            super()._on_data_available(data)
            return
        self.bytes_received += len(data_in)  # heartbeats only ask whether this grows
        while at + _AROUND <= len(data):
            kind, number, size = _FRAME.unpack_from(data, at)
            end = at + size + _AROUND
            if end > len(data):
                break
            delivered = kind == FRAME_METHOD and self._delivered(data, number, at + _FRAME.size, end)
            if not delivered:
                super()._on_data_available(data[at:end])
            at = delivered or end
        self._rest = data[at:]

    def _delivered(self, data: bytes, number: int, method: int, header: int) -> int:
        """Give its consumer the message whose parts begin there, and say where it ends; 0: it is no usual delivery."""
        if not data.startswith(_DELIVER, method) or header + _HEADER.size > len(data):
            return 0
        kind, whose, size, length, flags = _HEADER.unpack_from(data, header)
        body = header + size + _AROUND
        end: int = body + length + _AROUND
        if (kind, whose, flags) != (FRAME_HEADER, number, _PLAIN) or end > len(data):
            return 0
        channel = self._channels.get(number)
        if _FRAME.unpack_from(data, body) != (FRAME_BODY, number, length) or channel is None or not channel.is_open:
            return 0
        name = method + len(_DELIVER) + 1
        tag = name + data[name - 1]
        consumer = data[name:tag].decode()
        receive = channel._consumers.get(consumer)
        if receive is None:
            return 0
        tags = Basic.Deliver(consumer, int.from_bytes(data[tag : tag + 8]))
        properties = BasicProperties(message_id=data[header + _HEADER.size : body - 1].decode(errors="replace"))
        receive(channel, tags, properties, data[body + _FRAME.size : end - 1])
        return end


__all__ = ["QuickConnection"]
