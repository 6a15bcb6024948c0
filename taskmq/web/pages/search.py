"""Search by task id, external id, queue name or queue name prefix."""

from __future__ import annotations

import re

from taskmq._utils.text import counted
from taskmq.transport import external_ids
from taskmq.web.context import Page, PageContext, queue_path
from taskmq.web.formatting import plain
from taskmq.web.http import Response, redirect

SHOWN = 100
_ID = re.compile(r"[0-9a-f]{32}")


def search(context: PageContext) -> Page | Response:
    """Redirect to the only match, or list the matches."""
    text = context.asked("q").get("q", "").strip()
    if _ID.fullmatch(task_id := text.lower().replace("-", "")):
        return redirect(context.url(f"/tasks/{task_id}"))
    names = [queue.name for queue in context.snapshot.queues]
    found = [text] if text in names else [name for name in names if name.lower().startswith(text.lower())]
    searchable = text and not found and context.store.capabilities.waiting and text.isprintable()
    if searchable and (tasks := external_ids.find(context.store, text)):
        return redirect(context.url(f"/tasks/{tasks[-1].id}"))
    if len(found) == 1:
        return redirect(context.url(queue_path(found[0])))
    queues = counted(len(found), "queue begins", "queues begin")
    title = f"{queues} with {plain(text, 60)}" if found else f"No results for {plain(text, 60)}"
    return Page("search.html", title, {"found": found[:SHOWN], "more": max(0, len(found) - SHOWN)}, "")
