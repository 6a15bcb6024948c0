"""A shop that answers at once and sends its mails afterwards.

    flask --app examples.with_flask run
    flask --app examples.with_flask taskmq worker examples.with_flask:tasks     # on SIGTERM it lets running tasks end

``TASKMQ_URL`` tells both where the tasks are, and how many connections a process may have: ``postgresql://…?pool=8``.
"""

from functools import cache

from flask import Flask, abort, current_app, url_for
from flask.globals import app_ctx

from taskmq import App, InvalidArgument, Retry, TaskNotFound
from taskmq.cli.main import cli

tasks = App()  # at the top level, where workers find it; its store is opened when it is first used


@tasks.task(queue="mail", retry=Retry(max_attempts=5))
def send_receipt(order: int) -> str:
    """``current_app`` is there as in a view, with its settings and extensions."""
    return f"{current_app.config['SHOP']} thanks you for order {order}"


def create_app() -> Flask:
    """The application, for servers as for workers."""
    app = Flask(__name__)
    app.config["SHOP"] = "The shop"
    app.config.from_prefixed_env()  # FLASK_SHOP="Another shop"
    app.cli.add_command(cli, "taskmq")

    @app.post("/orders/<int:order>")
    def place_order(order: int) -> tuple[dict[str, str], int]:
        receipt = send_receipt.enqueue(order)
        return {"receipt": url_for("show_task", task_id=receipt.id)}, 202

    @app.get("/tasks/<task_id>")
    def show_task(task_id: str) -> dict[str, str | None]:
        try:
            task = tasks.get(task_id)
        except TaskNotFound, InvalidArgument:
            abort(404)
        return {"state": task.state, "result": task.result}

    return app


# ── in workers: a task has an application context around it, as a request has in a server ──

worker_app = cache(create_app)


@tasks.on("before_run")
def enter(_: object) -> None:
    worker_app().app_context().push()


@tasks.on("after_run")
def leave(*_: object) -> None:
    app_ctx.pop()
