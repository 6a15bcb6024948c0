"""Decide where pydantic's validation takes effect, so that a handler gets the result of exactly one.

The annotations of a parameter or of a plain dataclass's field are applied when the task is read, so every route stores
the value as it was given. A pydantic dataclass validates itself when it is built, so its stored JSON is read without
validation. JSON that no instance has written is validated by the first process that has the handler's code.
"""

from contextvars import ContextVar
from typing import Literal, NamedTuple

from taskmq._model.envelope import Envelope


class Mode(NamedTuple):
    """What a decoder does with pydantic's annotations, and whether a pydantic dataclass validates its JSON."""

    annotations: Literal["apply", "check", "ignore"]
    validates_dataclasses: bool


STORED = Mode("apply", validates_dataclasses=False)
"""For JSON that taskmq has written from a value."""
FOREIGN = Mode("apply", validates_dataclasses=True)
"""For the stored JSON of a sender without the handler's code."""
INPUT = Mode("check", validates_dataclasses=True)
"""For a row, a file or a form, whose values then become the arguments of a call."""
ROUND_TRIP = Mode("check", validates_dataclasses=False)
"""For checking that a value will arrive as it was passed."""
BUILT = Mode("ignore", validates_dataclasses=False)
"""For the fields of a pydantic dataclass that has been validated already."""

reading_mode = ContextVar("taskmq.reading_mode", default=STORED)


def mode_of_arguments(envelope: Envelope) -> Mode:
    """Return the mode for a stored call. A step's result is an instance, also in a call that was sent by name."""
    return STORED if envelope.by_name is None or envelope.places else FOREIGN
