"""What an action that cannot be taken back will do, before it is done."""

from __future__ import annotations

from typing import NamedTuple

from taskmq.web.context import Look, Page, leads_back
from taskmq.web.formatting import count, short_id
from taskmq.web.http import Refused
from taskmq.web.pages.task import find


class Question(NamedTuple):
    """``button`` names what happens, ``happens`` says what that means."""

    title: str
    button: str
    happens: tuple[str, ...]


def confirm(look: Look, action: str) -> Page:
    """Ask before a task is cancelled or its record deleted, a head skipped, a queue deleted."""
    asked = look.asked("queue", "code", "task", "back")
    if action in ("cancel_task", "delete_task"):
        question, here = _task(look, action, asked.get("task", "")), "/"
    elif action == "skip_head":
        question, asked["task"] = _head(look, asked.get("queue", ""), asked.get("code", ""))
        here = "/partitions"
    elif action == "delete_queue":
        question, here = _queue(look, asked.get("queue", "")), "/"
    else:
        raise Refused(404, f"there is no action {action}")
    back = asked.pop("back", "/")
    words = {"question": question, "action": action, "to": back, "leave": leads_back(look.request, back), "on": asked}
    return Page("confirm.html", question.title, words, here)


def _task(look: Look, action: str, task_id: str) -> Question:
    task = find(look, task_id)
    what = f"{task.handler} {short_id(task.id)}"
    if action == "delete_task":
        gone = "The record is gone for good: arguments, result, attempts."
        return Question(f"Delete the record of {what}", "Delete record", (gone, "Its key can be published again."))
    runs = "If it runs, its handler is asked to stop, and decides when it does."
    return Question(f"Cancel {what}", "Cancel task", ("It will not start any more.", runs))


def _head(look: Look, queue: str, code: str) -> tuple[Question, str]:
    found = next(iter(look.store.partitions(look.queue(queue).name, [code])), None)
    if found is None or found.head is None:
        raise Refused(404, f"nothing stands at the head of {code or 'this partition'} any more")
    head = find(look, found.head)
    happens = (
        "It stays among the failures, or comes to them; it does not run unless somebody retries it.",
        f"{count(found.waiting, 'task')} of {code} can start, the first one at once.",
    )
    return Question(f"Go on without {head.handler} {short_id(head.id)}", "Go on without it", happens), head.id


def _queue(look: Look, name: str) -> Question:
    queue = look.queue(name)
    left = queue.ready + queue.scheduled + queue.retrying + queue.running
    if left:
        raise Refused(409, f"{name} has {count(left, 'unfinished task')}: cancel what waits, and let the others end")
    return Question(
        f"Delete queue {name}",
        "Delete queue",
        (f"Its settings, its history and {count(queue.dead, 'failed task')} are gone for good.",),
    )
