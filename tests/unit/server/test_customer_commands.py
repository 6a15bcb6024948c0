"""The commands for customers, with a token that covers only one of a server's queues."""

from taskmq import App
from taskmq.client import Client
from tests.unit.server.commands import PLACE, run, server


def test_commands_cover_the_queues_that_a_workers_token_may_read(tmp_path):
    admin, limited = str(tmp_path / "admin.json"), str(tmp_path / "limited.json")
    scopes = ["workers:connect", "tasks:read:initial", "queues:manage:initial"]
    for command in (
        ["migrate", "up"],
        ["admin", "bootstrap", *PLACE, "--output", admin],
        ["admin", "token", "create", *PLACE[:-2], "--output", limited, *(f"--scope={scope}" for scope in scopes)],
    ):
        code, _, error = run(tmp_path, *command)
        assert code == 0, error
    with server(tmp_path) as (_, url), Client(url, admin) as client, App(url, credentials=admin) as app:
        client.create_queue("another")
        for queue in ("initial", "another"):
            app.ref("mail", queue=queue, partition="acme").enqueue()
        for command in (["list"], ["show", "acme"], ["pause", "acme", "--queue", "initial"]):
            code, output, error = run(tmp_path, "customer", *command, "--url", url, TASKMQ_CREDENTIALS_FILE=limited)
            assert (code, "initial" in output, "another" in output + error) == (0, True, False), error
        assert [(info.queue, info.paused) for info in app.customer("acme").info()] == [
            ("another", False),
            ("initial", True),
        ]
        code, _, error = run(tmp_path, "customer", "pause", "acme", "--url", url, TASKMQ_CREDENTIALS_FILE=limited)
        assert (code != 0, "name a queue" in error) == (True, True), error
        arguments = ["customer", "show", "acme", "--queue", "another", "--url", url]
        code, _, error = run(tmp_path, *arguments, TASKMQ_CREDENTIALS_FILE=limited)
        assert (code != 0, "tasks:read" in error) == (True, True), error
