"""The ordinary service on Procrastinate."""

# mypy: ignore-errors

import ordinary_service as service
from procrastinate import App, PsycopgConnector

app = App(connector=PsycopgConnector(conninfo=service.URL))
job = app.task(name="job")(service.handle)


def install():
    with app.open():
        app.schema_manager.apply_schema()


def work():
    polling = {}
    if service.POLL_INTERVAL:
        polling = {"listen_notify": False, "fetch_job_polling_interval": service.POLL_INTERVAL}
    app.run_worker(queues=service.QUEUES, concurrency=service.CONCURRENCY, **polling)


def enqueue(connection, queue, **arguments):
    job.configure(connection=connection, queue=queue).defer(**arguments)


def publish():
    with app.open():
        service.serve_requests(enqueue)
