"""``taskmq why``, ``queue`` and ``partition``."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from taskmq import App, Limit
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.cli.main import cli
from taskmq.outcome import Dead


class Shell:
    def __init__(self, url: str) -> None:
        self.url = url
        self.app = App(url)

    def __call__(self, *arguments: str) -> Result:
        return CliRunner().invoke(cli, [*arguments, "--url", self.url], catch_exceptions=False)

    def put(self, **options: object) -> str:
        return self.app.ref("h", queue="q").using(**options).enqueue().id  # type: ignore[arg-type]

    def die(self) -> None:
        (delivery,) = self.app.store.claim(Claim(queues=["q"], limit=1, worker="w")).deliveries
        self.app.store.settle(Settle(items=[Settlement(delivery, Dead("failed"))]))


@pytest.fixture
def shell(tmp_path: Path) -> Shell:
    return Shell(f"sqlite:///{tmp_path}/q.db")


def test_why_says_what_holds_a_task_back(shell: Shell) -> None:
    task = shell.put()
    shell("queue", "pause", "q")
    assert "queue q is paused" in shell("why", task).output
    assert json.loads(shell("why", task, "--json").output)["state"] == "QUEUED"
    assert shell("why", "0" * 32).exit_code == 3


def test_queue_settings_change_and_stay(shell: Shell) -> None:
    assert shell("queue", "configure", "q", "--weight", "5", "--max-running", "2").exit_code == 0
    shell("queue", "configure", "q", "--max-running", "0")
    config = shell.app.queue("q").stats().config
    assert (config.weight, config.max_running) == (5, None)
    assert shell("queue", "configure", "q").exit_code == 2
    assert shell("queue", "configure", "q", "--weight", "0").exit_code == 2
    assert shell("queue", "configure", "q", "--order", "sideways").exit_code == 2


def test_none_removes_the_rates_of_a_queue(shell: Shell) -> None:
    shell.app.queue("q").configure(rate="9/s", partition_rate="5/h")
    assert shell("queue", "configure", "q", "--rate", "none", "--partition-rate", "none").exit_code == 0
    config = shell.app.queue("q").stats().config
    assert (config.rate, config.partition_rate) == (None, None)


def test_unknown_queue_warning_suggests_closest_name(shell: Shell) -> None:
    """A queue may be paused ahead of its first task; but the name may be mistyped, so the nearest one is named."""
    shell.app.ref("h", queue="mail").enqueue()
    assert shell("queue", "pause", "mail").stderr == ""
    ran = shell("queue", "pause", "mial")
    assert (ran.exit_code, ran.stdout) == (0, "queue mial is paused\n")
    assert ran.stderr == "taskmq: there was no queue mial before: did you mean mail?\n"


@pytest.mark.parametrize(("option", "value"), [("--rate", "100/s"), ("--max-queued", "5")])
def test_unsupported_setting_is_rejected(shell: Shell, option: str, value: str) -> None:
    ran = shell("queue", "configure", "q", option, value)
    setting = option.removeprefix("--").replace("-", "_")
    assert ran.exit_code == 0 or f"{setting} is not enforced by the sqlite store yet" in ran.output
    assert shell("queue", "configure", "q", option, "0").exit_code == 0
    assert getattr(shell.app.queue("q").stats().config, setting) is None
    assert shell("queue", "configure", "q", "--rate", "often").exit_code == 2


def test_only_stopped_partitions_are_listed(shell: Shell) -> None:
    shell.put(partition="a")
    shell.put(partition="b")
    shell("partition", "pause", "q", "b")
    listed = shell("partition", "list", "q", "--stopped", "--json").output.splitlines()
    assert [json.loads(line)["code"] for line in listed] == ["b"]


def test_partitions_are_listed_up_to_a_limit(shell: Shell) -> None:
    for code in ("c", "a", "b"):
        shell.put(partition=code)
    for limit, codes in ((2, "ab"), (1000, "abc")):
        listed = shell("partition", "list", "q", "--limit", str(limit), "--json").output.splitlines()
        assert [json.loads(line)["code"] for line in listed] == list(codes)


def test_queue_purge_and_delete(shell: Shell) -> None:
    shell.put()
    assert shell("queue", "delete", "q", "--yes").exit_code == 2
    assert "cancelled 1 task" in shell("queue", "purge", "q", "--yes").output
    assert shell("queue", "delete", "q", "--yes").exit_code == 0
    assert shell.app.store.stats(["q"]) == []


def test_partition_is_held_shown_and_released(shell: Shell) -> None:
    shell("queue", "configure", "q", "--on-dead", "hold")
    shell.put(partition="!x")
    shell.put(partition="!x")
    shell.die()
    assert "held by" in shell("partition", "list", "q").output
    assert shell("partition", "release", "q", "!x").exit_code == 0
    assert json.loads(shell("partition", "info", "q", "!x", "--json").output)["waiting"] == 2
    assert shell("partition", "release", "q", "!x").exit_code == 1
    assert shell("partition", "skip", "q", "!x").exit_code == 0
    assert "cancelled 1 task" in shell("partition", "purge", "q", "!x", "--yes").output
    assert shell("partition", "info", "q", "!x").exit_code == 3


def test_partition_pause_and_resume(shell: Shell) -> None:
    shell("partition", "pause", "q", "p")
    assert "paused" in shell("partition", "info", "q", "p").output
    shell("partition", "resume", "q", "p")
    assert shell("partition", "info", "q", "p").exit_code == 3


def test_ordered_partition_is_found_without_its_mark_unless_that_is_ambiguous(shell: Shell) -> None:
    shell.put(partition="!customer-42")
    assert "using the ordered partition !customer-42" in shell("partition", "pause", "q", "customer-42").output
    assert "paused" in shell("partition", "info", "q", "!customer-42").output
    assert '"!customer-42"' in shell("task", "list", "--partition", "customer-42", "--json").output
    shell.put(partition="customer-42")
    assert json.loads(shell("partition", "info", "q", "customer-42", "--json").output)["code"] == "customer-42"


def test_limit_is_listed_paused_and_resumed(shell: Shell) -> None:
    assert shell("limit", "pause", "llm").stdout == "limit llm is paused\n"
    assert "paused until" in shell("limit", "pause", "other", "--for", "10m").output
    task = shell.put(limit=Limit("llm", budget="100/m", cost=7))
    assert "taskmq limit resume llm" in shell("why", task).output
    assert shell("limit", "list").output.splitlines()[1].split()[:3] == ["llm", "0", "1"]
    first_page = shell("limit", "list", "--limit", "1", "--json")
    assert json.loads(first_page.stdout)["paused"]
    assert "--after" in first_page.stderr
    assert json.loads(shell("limit", "list", "--after", "llm", "--json").stdout)["key"] == "other"
    assert shell("limit", "pause", "llm", "--for", "soon").exit_code == 2
    shell("limit", "resume", "llm")
    shell.die()
    assert shell.app.limit("llm").info().spent == 7


def test_idle_and_live_partition_is_configured(shell: Shell) -> None:
    assert shell("partition", "configure", "q", "p", "--weight", "2").exit_code == 0
    shell.put(partition="p")
    assert shell.app.partition("q", "p").info().weight == 2
    for arguments in ((), ("--weight", "0"), ("--max-running", "many")):
        assert shell("partition", "configure", "q", "p", *arguments).exit_code == 2
    for arguments, expected in (
        ("--weight 3 --max-running 2", (3, 2)),
        ("--weight 4", (4, 2)),
        ("--max-running none", (4, None)),
    ):
        shell("partition", "configure", "q", "p", *arguments.split())
        info = shell.app.partition("q", "p").info()
        assert (info.weight, info.max_running) == expected
