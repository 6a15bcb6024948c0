"""A web server can apply gevent's patches after it has imported the app, as gunicorn does with ``--preload``."""

import subprocess
import sys

import pytest

from tests.stores.factories import URLS
from tests.support.rabbitmq_server import GROUP, rabbitmq_server

SERVER = """
import faulthandler, os, sys

from taskmq import App

app = App(sys.argv[1], namespace="gevent")


@app.task(name="send")
def send(number: int) -> None: ...


def serve():
    from gevent import joinall, monkey, spawn

    monkey.patch_all()
    faulthandler.dump_traceback_later(60, exit=True)
    requests = joinall([spawn(send.enqueue, number) for number in range(24)], raise_error=True)
    print(len({request.value.id for request in requests}), flush=True)
    os._exit(0)


for _ in range(2):  # the second worker inherits an open store
    if not (pid := os.fork()):
        serve()
    os.waitpid(pid, 0)
    send.enqueue(0)
app.close()
"""


@pytest.mark.parametrize(
    "store", ["sqlite", "postgresql", "mariadb", "redis", "redis-cluster", pytest.param("rabbitmq", marks=GROUP)]
)
def test_concurrent_requests_store_their_tasks(store, tmp_path):
    url = rabbitmq_server().url() if store == "rabbitmq" else URLS[store](tmp_path)
    process = subprocess.run([sys.executable, "-c", SERVER, url], capture_output=True, text=True, check=False)
    assert process.stdout.split() == ["24", "24"], process.stderr
