"""Describe the progress of a long task, for ``why``."""

from __future__ import annotations

from collections.abc import Sequence

from taskmq._utils.text import counted
from taskmq.state import Checkpoint

MAX_NAMED = 3


def awaited(checkpoints: Sequence[Checkpoint]) -> Checkpoint | None:
    """Return the first wait or child on which the task is suspended, if any."""
    return next((checkpoint for checkpoint in checkpoints if checkpoint.waiting), None)


def finished_text(checkpoints: Sequence[Checkpoint]) -> str:
    """Return a clause that names the latest finished checkpoints, or an empty string if there are none."""
    names = [repr(checkpoint.name) for checkpoint in checkpoints if checkpoint.kind == "checkpoint"]
    if not names:
        return ""
    listed_names = ["…", *names[-MAX_NAMED:]] if len(names) > MAX_NAMED else names
    return f"; it has finished {counted(len(names), 'checkpoint')}: {', '.join(listed_names)}"
