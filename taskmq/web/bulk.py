"""What can be done with thousands of tasks at once, batch by batch. Essay: who drives it.

The browser does. Each POST acts on one batch and answers with a page that says how far it is and has the form for the
next one, which its script sends by itself, at the pace that was asked for. So no server keeps a job, any process can
answer, and to stop is to send nothing more. A batch that is sent twice does nothing twice: what has been retried is no
dead letter any more, and what has been cancelled or deleted is gone.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from taskmq._workflows.purge import purge_tasks
from taskmq.transport.base import Store
from taskmq.web.selection import Batch, Selection, dead, waiting


class Verb(NamedTuple):
    """Something to do with many tasks.

    ``does``, ``done``  "Retry", "Retried", for sentences
    ``batch``  finds the next ones · ``act``  does it, and says how many there were
    """

    does: str
    done: str
    batch: Callable[[Store, Selection, str | None, int], Batch]
    act: Callable[[Store, Sequence[str]], int]


def _replay(store: Store, ids: Sequence[str]) -> int:
    return sum(store.replay(ids))


def _purge(store: Store, ids: Sequence[str]) -> int:
    return store.purge(ids)


def _cancel(store: Store, ids: Sequence[str]) -> int:
    return sum(state is not None for state in purge_tasks(store, ids))


VERBS = {
    "retry": Verb("Retry", "Retried", dead, _replay),
    "delete": Verb("Delete", "Deleted", dead, _purge),
    "cancel": Verb("Cancel", "Cancelled", waiting, _cancel),
}
