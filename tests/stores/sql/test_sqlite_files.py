"""A SQLite file that is deleted or replaced while it is open, or that lies on an unsuitable file system."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from taskmq import App, TransportError, TransportUnavailable
from taskmq._stores.registry import open_schema
from taskmq._stores.sql.sqlite import diagnostics, file_identity
from tests.support.waiting import until


@pytest.mark.parametrize("name", ["q.db", "q.db-wal"])
@pytest.mark.parametrize("change", ["deleted", "replaced"])
def test_store_fails_after_its_file_is_gone(tmp_path: Path, name: str, change: str) -> None:
    with App(f"sqlite:///{tmp_path}/q.db?synchronous=off") as app:
        handle = app.ref("h").enqueue()
        file = (tmp_path / name).rename(tmp_path / "old")
        if change == "replaced":
            shutil.copy(file, tmp_path / name)
        for call in (app.ref("h").enqueue, handle.info, handle.cancel):
            with pytest.raises(TransportError, match=f"{name} was {change}.* nothing was stored"):
                call()
        assert any(f"was {change}" in finding.text for finding in app.doctor())
        assert (tmp_path / name).exists() == (change == "replaced")


def test_file_check_falls_back_to_stat_if_statx_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with App(f"sqlite:///{tmp_path}/q.db?synchronous=off") as app:
        app.ref("h").enqueue()
        monkeypatch.setattr(file_identity, "_STATX_INO", -1)  # the kernel rejects this mask
        app.ref("h").enqueue()
        shutil.copy((tmp_path / "q.db-wal").rename(tmp_path / "old"), tmp_path / "q.db-wal")
        with pytest.raises(TransportError, match="was replaced"):
            app.ref("h").enqueue()


def test_closing_a_stale_store_keeps_the_new_database(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/q.db?synchronous=off"
    with App(url) as stale, App(url) as fresh, App(url) as reader:
        stale.ref("h").enqueue()
        for file in tmp_path.glob("q.db*"):
            file.unlink()
        task_id = fresh.ref("h").enqueue().id
        stale.close()
        assert [task.id for task in reader.tasks()] == [task_id]


def test_backup_of_a_live_store_can_be_restored(tmp_path: Path) -> None:
    url, file, backup = f"sqlite:///{tmp_path}/q.db?synchronous=off", tmp_path / "q.db", tmp_path / "backup.db"
    with App(url) as app, closing(sqlite3.connect(file)) as live, closing(sqlite3.connect(backup)) as copy:
        task_id = app.ref("h").enqueue().id
        live.backup(copy)
        app.ref("h").enqueue()
        copy.backup(live)
        assert [task.id for task in app.tasks()] == [task_id]


@pytest.mark.parametrize(
    ("kind", "warns"),
    [
        *((kind, True) for kind in ("nfs4", "fuse", "fuse.sshfs", "fuse.juicefs", "virtiofs", "vboxsf", "9p")),
        *((kind, False) for kind in ("ext4", "overlay", "tmpfs", "fuse.fuse-overlayfs")),
    ],
)
def test_doctor_warns_about_shared_file_systems(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, warns: bool
) -> None:
    mounts = tmp_path / "mounts"
    mounts.write_text(f"root / ext4 rw 0 0\nhost:/volume /shared {kind} rw 0 0\n")
    monkeypatch.setattr(diagnostics, "MOUNTS", mounts)
    assert [f"({kind})" in finding.text for finding in diagnostics.filesystem("/shared/q.db")] == [True] * warns


def test_older_file_that_is_first_used_inside_a_transaction_is_migrated_afterwards(tmp_path):
    url = f"sqlite:///{tmp_path}/shop.db?timeout=1"
    with App(url) as app:
        app.ref("send").enqueue()
    with App(url) as app, closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        connection.execute("ALTER TABLE taskmq_flows DROP COLUMN places")
        connection.execute("BEGIN IMMEDIATE")
        with pytest.raises(TransportUnavailable, match="needs a migration"):
            app.ref("send", connection=connection).enqueue()
        connection.rollback()
        until(lambda: not open_schema(url).status().steps, "the file is not migrated")
        connection.execute("BEGIN IMMEDIATE")
        app.ref("send", connection=connection).enqueue()
        connection.commit()
        assert len([*app.tasks()]) == 2
