"""The ordinary service on taskmq, which needs no option behind a pooler."""

# mypy: ignore-errors

import ordinary_service as service

from taskmq import App

app = App(service.URL)
job = app.task(name="job")(service.handle)


def work():
    app.run_worker(queues=service.QUEUES, concurrency=service.CONCURRENCY)


def enqueue(connection, queue, **arguments):
    job.using(connection=connection, queue=queue).enqueue(**arguments)


def publish():
    service.serve_requests(enqueue)
