"""Change the version while a long task is suspended: an upgrade with encrypted values, and the manual's rollback."""

from collections import Counter
from pathlib import Path

from tests.release.earlier.upgrade import BATCH_SIZE, GROUPS, ROOT, STORES, TIMEOUT, Deployment, deploy_both
from tests.support.waiting import until

SECRETS = ("charge", "refund", "argument", "message", "post", "cursor", "mail", "argument", "event")
"""The values that the task returns, followed by the result of its child and by its event."""


def check_encrypted_upgrade(store: str, package_folder: Path, folder: Path) -> None:
    """Raise AssertionError unless this checkout reads each kind of value that the release has encrypted."""
    url, variables = STORES[store](folder), {"TASKMQ_ENCRYPTION_KEYS": "k" * 43 + "="}
    old = Deployment("old", package_folder, url, folder, **variables)
    new = Deployment("new", ROOT, url, folder, **variables)
    old.migrate()
    task_id = old.run("long_program", "start")
    new.migrate()
    _finish_long_task(new, task_id, is_encrypted=True)
    assert (folder / "ledger").read_text().splitlines() == _long_task_calls("old", "new")


def check_rollback(store: str, package_folder: Path, folder: Path) -> None:
    """Raise AssertionError unless the release finishes the tasks of this checkout, and needs no migration."""
    url = STORES[store](folder)
    old, new = deploy_both(package_folder, url, folder)
    new.migrate()
    task_id = new.run("long_program", "start")
    assert new.run("program", "enqueue", "0") == old.run("program", "enqueue", "1")  # the producers go back first
    _finish_long_task(old, task_id, is_encrypted=False)
    plain_calls = [f"{group} {number} old" for group in GROUPS for number in range(2 * BATCH_SIZE)]
    expected_calls, ledger = [*_long_task_calls("new", "old"), *plain_calls, "keyed 7 old"], folder / "ledger"
    with old.worker():
        until(lambda: ledger.read_text().count("\n") >= len(expected_calls), f"tasks are left; see {folder}", TIMEOUT)
    assert Counter(ledger.read_text().splitlines()) == Counter(expected_calls)


def _long_task_calls(first: str, second: str) -> list[str]:
    return [*(f"{name} 0 {first}" for name in ("charge", "ship", "refund", "quote")), f"mail 0 {second}"]


def _finish_long_task(deployment: Deployment, task_id: str, *, is_encrypted: bool) -> None:
    output = deployment.run("long_program", "finish", task_id).splitlines()
    expected = [f"shows plaintext: {not is_encrypted}", " ".join(f"secret-{name}" for name in SECRETS)]
    assert output == expected, output
