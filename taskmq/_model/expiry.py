"""Reject a call whose task would expire before it is due, and could therefore never run."""

from datetime import timedelta

from taskmq._model.message import Message
from taskmq.errors import InvalidArgument


def reject_early_expiry(message: Message, now: int) -> None:
    """Raise InvalidArgument for a delayed message whose ``expires`` or ``deadline`` is not after its due time."""
    if message.run_after is None or (due_at := message.run_after.at(now)) <= now:
        return
    for name, end in (("expires", message.expires), ("deadline", message.deadline)):
        if end is not None and end.at(now) <= due_at:
            delay, lifetime = (timedelta(seconds=round(max(0, at - now) / 1e6)) for at in (due_at, end.at(now)))
            raise InvalidArgument(
                f"the task of {message.handler} could never run, because it is due in {delay}, and its {name} passes "
                f"in {lifetime}: add the delay to {name}, which counts from the call, or pass {name}=None"
            )
