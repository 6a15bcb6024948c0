"""Name and check the values of ``failed retry --all --include``, such as ``skipped``.

A bulk retry leaves out the failed tasks whose retry could do harm (bulk_exclusions.py). Each *group* stands for one
reason. An operator who selects a single handler can include the tasks of a group.
"""

from collections.abc import Iterable

from taskmq._model.validation import short
from taskmq.errors import InvalidArgument

GROUPS = frozendict(
    {
        "compensated": "follow-ups",
        "skipped": "skipped",
        "cancelled_job": "cancelled",
        "superseded": "superseded",
        "superseded_run": "superseded",
        "missing_options": "missing-options",
    }
)
"""The group of each result of ``bulk_exclusions_of``."""
GROUP_NAMES = tuple(dict.fromkeys(GROUPS.values()))


def check_groups(include: str | Iterable[str], handler: str | None) -> frozenset[str]:
    """Return the groups that a bulk retry includes. Raise InvalidArgument for an unknown one, or without a handler."""
    names = list(include) if isinstance(include, Iterable) and not isinstance(include, str) else [include]
    for name in names:
        if name not in GROUP_NAMES:
            raise InvalidArgument(f"a bulk retry cannot include {short(name)}: choose from {', '.join(GROUP_NAMES)}")
    if names and not handler:
        raise InvalidArgument(
            f"a bulk retry can include {short(names[0])} only for one handler, because a second run is harmless in one "
            "job and repeats a payment in another: select the handler too"
        )
    return frozenset(names)
