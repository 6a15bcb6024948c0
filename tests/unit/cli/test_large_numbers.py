"""No number on the command line ends as an internal error."""

import re

import pytest
from click.testing import CliRunner

from taskmq import App
from taskmq.cli.main import cli

HUGE = "1" + "0" * 20
LISTINGS = ["task list", "failed list", "workflow list", "partition list default"]
REJECTED = [
    *(f"task list --{name} {value}" for name in ("since", "until") for value in (f"{HUGE}s", "99999999d")),
    *(f"enqueue h --{name} {HUGE}" for name in ("priority", "delay")),
    *(f"queue configure default --{name} {HUGE}" for name in ("weight", "max-running", "max-queued", "lease")),
    f"queue configure default --rate {HUGE}/s",
    f"queue configure default --aging-step {HUGE}",
    f"schedule next s --count {HUGE}",
]
AGE = re.compile(r"\t[\d.]+m?s\t")


@pytest.fixture
def run(tmp_path):
    url = f"sqlite:///{tmp_path}/tasks.db"
    with App(url) as app:
        app.ref("h").using(partition="!a").enqueue()
    return lambda command: CliRunner().invoke(cli, [*command.split(), "--url", url])


@pytest.mark.parametrize("command", LISTINGS)
def test_huge_limit_lists_everything(run, command):
    result = run(f"{command} --limit {HUGE}")
    assert (result.exit_code, AGE.sub("", result.output)) == (0, AGE.sub("", run(command).output))


@pytest.mark.parametrize("command", REJECTED)
def test_huge_number_is_rejected(run, command):
    result = run(command)
    assert result.exit_code in (1, 2)
    assert "internal error" not in result.output.lower()
    assert "No such option" not in result.output
