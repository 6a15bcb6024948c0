"""Read what a page says that an action concerns, and what the store has changed."""

import re
from collections import Counter

from tests.unit.web.shop import text

_COUNTS = re.compile(r"(\d+) (?:parents?|child|children|steps?|workflows?|steps or children) in queue (\w+)")


def states(app):
    return {task.id: (task.queue, task.state, task.replays) for task in app.tasks()}


def named_counts(page):
    """Return by queue how many tasks a page says are retried or cancelled with the selected ones."""
    sentence = re.search(r"with them: [^.]*", text(page))
    return sum((Counter({queue: int(count)}) for count, queue in _COUNTS.findall(sentence[0])), Counter())
