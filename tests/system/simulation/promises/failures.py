"""A failure stands until someone decides (model.md §2 and §6), as in ``outages.py``."""

from collections.abc import Iterator

from tests.system.simulation.history import History
from tests.system.simulation.outages import CHOICES_TO_CONTINUE


def no_task_starts_after_a_failed_one_unless_chosen(history: History) -> Iterator[str]:
    """No operator of these runs decides about a single parcel, so only its program can let the order continue."""
    for sent in history.observed("parcel sent"):
        stages = [item.value for item in history.observed("parcel", sent.subject)]
        is_shipped_unpacked = "ship" in stages and "pack" not in stages[: stages.index("ship")]
        if is_shipped_unpacked and sent.value.shape not in CHOICES_TO_CONTINUE:
            yield f"{sent.value} was shipped although its packing had failed: {stages}"


def a_bulk_retry_restarts_every_held_order(history: History) -> Iterator[str]:
    for sent in history.observed("shipping sent"):
        if not any(item.value == "ship" for item in history.observed("parcel", sent.subject)):
            yield f"{sent.subject} was never shipped"
