"""What people can do: each action is a POST that does one thing, tells it to the log, and leads back to a page."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from taskmq._utils.text import counted
from taskmq._utils.validation import check_code, check_id, check_name
from taskmq._workflows.runtime import cancel_tasks
from taskmq.control import check_deletable
from taskmq.errors import InvalidArgument, QueueFull
from taskmq.queue import QueueConfig
from taskmq.web.bulk import VERBS
from taskmq.web.context import Look, Page, leads_back, link, number_of, queue_path
from taskmq.web.formatting import number
from taskmq.web.http import Refused, Response, redirect
from taskmq.web.pages.failures import FIRST, MOST_PACE, PACE
from taskmq.web.pages.queue import SETTINGS, as_text, settings_form
from taskmq.web.selection import BATCH, Selection

log = logging.getLogger("taskmq.web")


Do = Callable[[Look, Mapping[str, str]], bool]
"""Does what a form says; False: there was nothing to do."""


def _queue(form: Mapping[str, str]) -> str:
    return check_name("queue", form.get("queue", ""))


def _code(form: Mapping[str, str]) -> str:
    return check_code(form.get("code", ""))


def _task(form: Mapping[str, str]) -> list[str]:
    return [check_id(form.get("task", ""))]


def _paused(paused: bool) -> Do:
    def pause(look: Look, form: Mapping[str, str]) -> bool:
        look.store.pause_queue(look.queue(_queue(form)).name, paused)
        return True

    return pause


def _partition_paused(paused: bool) -> Do:
    def pause(look: Look, form: Mapping[str, str]) -> bool:
        look.store.pause_partition(look.queue(_queue(form)).name, _code(form), paused)
        return True

    return pause


def _schedule_paused(paused: bool) -> Do:
    def pause(look: Look, form: Mapping[str, str]) -> bool:
        schedule = look.app.schedule(form.get("schedule", ""))
        schedule.pause() if paused else schedule.resume()
        return True

    return pause


def _skip_head(look: Look, form: Mapping[str, str]) -> bool:
    """Unless it is another one by now: who clicks twice means one task."""
    queue, code = _queue(form), _code(form)
    found = look.store.partitions(queue, [code])
    return bool(found) and [found[0].head] == _task(form) and look.store.skip_head(queue, code)


def _run_schedule(look: Look, form: Mapping[str, str]) -> bool:
    look.app.schedule(form.get("schedule", "")).run()
    return True


def _delete_queue(look: Look, form: Mapping[str, str]) -> bool:
    check_deletable(look.store, _queue(form))
    return look.store.delete_queue(_queue(form))


ACTIONS: Mapping[str, Do] = {
    "pause_queue": _paused(True),
    "resume_queue": _paused(False),
    "delete_queue": _delete_queue,
    "pause_partition": _partition_paused(True),
    "resume_partition": _partition_paused(False),
    "release_head": lambda look, form: look.store.release_partition(_queue(form), _code(form)),
    "skip_head": _skip_head,
    "pause_schedule": _schedule_paused(True),
    "resume_schedule": _schedule_paused(False),
    "run_schedule": _run_schedule,
    "retry_task": lambda look, form: look.store.replay(_task(form))[0],
    "cancel_task": lambda look, form: cancel_tasks(look.store, _task(form))[0] is not None,
    "delete_task": lambda look, form: look.store.purge(_task(form)) > 0,
}
NOTICES: Mapping[str, tuple[str, str | None]] = {
    "pause_queue": ("Queue {queue} is paused.", "resume_queue"),
    "resume_queue": ("Queue {queue} goes on.", "pause_queue"),
    "delete_queue": ("Queue {queue} is deleted.", None),
    "pause_partition": ("Partition {code} is paused.", "resume_partition"),
    "resume_partition": ("Partition {code} goes on.", "pause_partition"),
    "release_head": ("The head of {code} is tried again, in its place.", None),
    "skip_head": ("Partition {code} goes on without its head.", None),
    "pause_schedule": ("Schedule {schedule} is paused.", "resume_schedule"),
    "resume_schedule": ("Schedule {schedule} goes on.", "pause_schedule"),
    "run_schedule": ("The task of schedule {schedule} is queued.", None),
    "retry_task": ("It is queued again.", "cancel_task"),
    "cancel_task": ("It is cancelled, or asked to stop.", None),
    "delete_task": ("Its record is deleted.", None),
    "settings": ("The settings of {queue} are changed.", None),
    "retry": ("Retried {n}; these were all.", None),
    "delete": ("Deleted the records of {n}; these were all.", None),
    "cancel": ("Cancelled {n}; these were all.", None),
}
"""What the page says after an action, and the one that takes it back."""
ON = ("queue", "code", "schedule", "task")
"""Fields that say what an action is done to."""


def act(look: Look, name: str) -> Response | Page:
    """Do what a form asks for."""
    form = look.request.form
    if name == "settings":
        return _settings(look, form)
    if name.startswith("bulk/"):
        return _bulk(look, name.removeprefix("bulk/"), form)
    if name not in ACTIONS:
        raise Refused(404, f"there is no action {name}")
    done = ACTIONS[name](look, form)
    on = {field: form[field] for field in ON if form.get(field)}
    _tell(look, name, on, int(done))
    if not done:
        raise Refused(409, "there was nothing to do: somebody, or something, was quicker")
    told = {f"done_{field}": value for field, value in on.items()}
    return redirect(leads_back(look.request, form.get("back") or "/", done=name, **told))


def _tell(look: Look, name: str, on: Mapping[str, Any], tasks: int) -> None:
    log.info("%s: %s %s, %d", look.access.user, name, " ".join(f"{key}={value!r}" for key, value in on.items()), tasks)


class Notice(NamedTuple):
    """What the page before has done, the action that takes it back, and the fields of that."""

    text: str
    undo: str | None
    on: Mapping[str, str]


def notice(query: Mapping[str, str]) -> Notice | None:
    """What a link says of the action that led to it."""
    if query.get("done") not in NOTICES:
        return None
    text, undo = NOTICES[query["done"]]
    on = {field: query.get(f"done_{field}", "") for field in ON}
    count = query.get("done_n", "0")
    tasks = counted(int(count), "task") if count.isascii() and count.isdigit() and len(count) < 16 else "– tasks"
    told = text.format(**on, n=tasks)
    return Notice(told, undo, {field: value for field, value in on.items() if value})


def _settings(look: Look, form: Mapping[str, str]) -> Response | Page:
    """Change what differs from what the form showed, unless somebody else has changed just that."""
    queue = look.queue(_queue(form))
    (config,) = (one.config for one in look.store.stats([queue.name]))
    changes: dict[str, Any] = {}
    meanwhile = []
    for name in SETTINGS:
        shown, stored = form.get(f"was_{name}", ""), as_text(getattr(config, name))
        wanted = form.get(name, shown).strip()
        if wanted == shown:
            continue
        if stored not in (shown, wanted):
            meanwhile.append(f"{name} was {shown or 'not set'}, and is {stored or 'not set'} by now")
        changes[name] = _value(name, wanted)
    try:
        if meanwhile:
            raise InvalidArgument(f"somebody else has changed it: {'; '.join(meanwhile)}. Nothing was done")
        if changes:
            look.store.change_queue(queue.name, changes)
    except InvalidArgument as error:
        return settings_form(look, queue, config, form, str(error))
    _tell(look, "settings", {"queue": queue.name, **changes}, len(changes))
    return redirect(link(look.request, queue_path(queue.name), done="settings", done_queue=queue.name))


def _value(name: str, text: str) -> Any:
    """What a field of the form means. What it cannot mean is left as it is, for the store to refuse."""
    if not text:
        return getattr(QueueConfig(), name)
    return int(text) if text.isascii() and text.isdigit() and len(text) < 10 else text


def _bulk(look: Look, what: str, form: Mapping[str, str]) -> Response:
    """One batch."""
    verb = VERBS.get(what)
    if verb is None:
        raise Refused(404, f"there is no action {what}")
    selection = Selection.of(form, look.now)
    look.queue(selection.queue)
    first = form.get("n") == "first"
    pace = number_of(form.get("pace") or str(PACE), "the pace", 1, MOST_PACE)
    sofar = number_of(form.get("sofar") or "0", "sofar", 0, 1_000_000_000)
    batch = verb.batch(look.store, selection, form.get("after") or None, FIRST if first else min(BATCH, pace))
    # The preview names its ten: if the form is sent again, the oldest ten are other tasks.
    named = form["ids"].split(",")[:FIRST] if first and "ids" in form else batch.ids
    ids = [task_id for task_id in batch.ids if task_id in named]
    try:
        done = verb.act(look.store, ids) if ids else 0
    except QueueFull as error:
        raise Refused(409, f"{error}. Nothing of this batch was queued; {number(sofar)} were before") from None
    _tell(look, what, selection.words(), done)
    if first:
        more = {"ids": ",".join(named), "pace": pace, "at": look.store.now()}
        return redirect(link(look.request, "/failures/first", **selection.words(), **more))
    if batch.cursor is None:
        back = queue_path(selection.queue) if what == "cancel" else "/failures"
        return redirect(link(look.request, back, done=what, done_n=sofar + done))
    more = {"after": batch.cursor, "pace": pace, "sofar": sofar + done}
    return redirect(link(look.request, f"/bulk/{what}/rest", **selection.words(), **more))
