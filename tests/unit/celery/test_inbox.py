"""A row of the inbox calls a Celery task with the options of its decorator and its routes."""

from contextlib import closing
from uuid import UUID

from taskmq.celery.worker import load
from taskmq.testing import Sandbox
from tests.support.inbox import Sender


def test_row_gets_the_options_of_the_decorator_and_the_route(app, tmp_path):
    def route(name, args, kwargs, options, **_):
        return {"queue": "large", "priority": 7} if kwargs.get("size") else None

    @app.task(name="save", ordered_by=lambda document, **_: document)
    def save(document, size=0):
        return document * 2

    with closing(Sender("sqlite", tmp_path)) as sender:
        app.conf.update(taskmq_inbox=sender.name, taskmq_inbox_url=sender.url)
        app.conf.update(task_routes=[route], taskmq_priorities="rabbitmq")
        sender.insert_many([("save", [7], "acme"), ("save", {"document": 8, "size": 1}, ""), ("save", {"a": 1}, "")])
        with Sandbox(load(app), inbox=True) as sandbox:
            assert sandbox.run() == 2
            tasks = sorted(load(app).tasks(), key=lambda task: task.queue)
        assert [(task.queue, task.priority, task.partition, task.customer) for task in tasks] == [
            ("celery", 0, "!7", "acme"),
            ("large", 7, "!8", None),
        ]
        assert [app.AsyncResult(str(UUID(task.id))).result for task in tasks] == [14, 16]
        assert sender.errors() == ["the arguments do not match save: missing a required argument: 'document'"]
