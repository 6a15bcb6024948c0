"""Each operator's action has one implementation: no other code above the stores calls its store operation."""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

import taskmq

PACKAGE = Path(taskmq.__file__).parent
CALLERS = {
    "cancel": {"_jobs/endings/reactions.py", "_jobs/endings/deletions.py", "_jobs/endings/holds.py"},
    "withdraw": {"_jobs/endings/reactions.py"},
    "cancel_waiting": {"_jobs/endings/purges.py"},
    "replay": {"_jobs/endings/retries.py"},
    "revive": {"_jobs/endings/retries.py"},
    "release_partition": {"_jobs/endings/retries.py", "_worker/execution/eager.py"},  # eager mode wraps the operation
    "skip_head": {"_jobs/endings/retries.py"},
    "purge": {"_jobs/endings/deletions.py"},
    "delete_queue": {"_jobs/endings/deletions.py"},
}
STORES = "_stores/"
AMBIGUOUS = {"cancel", "withdraw", "replay", "skip_head", "purge", "delete_queue"}
"""Names that other objects have too, such as a handle or a timer."""


def store_operations(source: str) -> Iterator[str]:
    """Yield the listed operations that the source calls or passes on."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute) and node.attr in CALLERS:
            owner = ast.unparse(node.value).lower()
            is_store = owner.endswith(("store", "store()", "store)", "queue_config")) or "store_of(" in owner
            if is_store or (node.attr not in AMBIGUOUS and owner != "retries"):
                yield node.attr


def test_only_the_actions_call_the_operations_that_end_retry_and_delete_tasks() -> None:
    callers: dict[str, set[str]] = {name: set() for name in CALLERS}
    for path in PACKAGE.rglob("*.py"):
        module = path.relative_to(PACKAGE).as_posix()
        if not module.startswith(STORES):
            for name in store_operations(path.read_text()):
                callers[name].add(module)
    assert callers == CALLERS


@pytest.mark.parametrize(
    "source",
    [
        "store.cancel(ids)",
        "self._app.store.replay(ids)",
        "runtime.store().purge(ids)",
        "call.node.store_of(call.identity).skip_head(queue, code)",
        "act = anything.release_partition",
    ],
)
def test_a_call_that_bypasses_the_actions_is_found(source: str) -> None:
    assert len(list(store_operations(source))) == 1
