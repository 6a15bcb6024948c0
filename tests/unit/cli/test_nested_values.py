"""Values that are nested as deeply as a producer can encode them break no command."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from click.testing import CliRunner

from taskmq import App, InvalidArgument
from taskmq.cli.main import cli
from tests.unit.web.shop import opened


def store_deepest(store_value):
    for depth in range(1000, 0, -1):
        value = []
        for _ in range(depth):
            value = [value]
        with suppress(InvalidArgument):
            return store_value(value)
    raise AssertionError("no value was accepted")


def test_deepest_argument_and_message_can_be_listed_and_shown(tmp_path):
    url = f"sqlite:///{tmp_path}/tasks.db"
    with App(url) as app, ThreadPoolExecutor(1) as empty_stack:
        handle = empty_stack.submit(store_deepest, app.ref("h").enqueue).result()
        empty_stack.submit(store_deepest, lambda value: handle.send("message", value)).result()
        with opened(app) as visitor:
            assert visitor.get(f"/tasks/{handle.id}").status == 200
    for command in ("task list", "task list --search h", f"task show {handle.id}"):
        for options in ([], ["--json"]):
            result = CliRunner().invoke(cli, [*command.split(), *options, "--url", url])
            assert (result.exit_code, handle.id in result.output) == (0, True), result.output[-200:]
