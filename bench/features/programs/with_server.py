"""One task of an app that uses the store directly, and of one that uses the server. SIZE tasks arrive singly."""

import os
import socket
import subprocess
import sys
from contextlib import closing, suppress
from http.client import HTTPConnection
from typing import Any

from bench.features.programs.meter import SETTINGS, background_process, measure_arrivals, record_task, until
from taskmq import App

WORKER = "taskmq worker bench.features.programs.with_server:app --log-level error"
BOOTSTRAP = "admin bootstrap --namespace sales --application shop --environment prod --queue default --worker-access"


def plain(user: int, sale: dict[str, Any]) -> None:
    record_task()


def create_app() -> App:
    created_app = App(credentials="shop.json") if os.environ["TASKMQ_URL"].startswith("http") else App()
    created_app.task(name="plain")(plain)
    return created_app


def measure(row: str, worker_url: str) -> None:
    with create_app() as caller, background_process(WORKER, TASKMQ_URL=worker_url):
        measure_arrivals(row, caller.ref("plain").enqueue)
        measure_arrivals(f"{row}, 55 KB", caller.ref("plain").enqueue, 700)


def is_ready(address: str) -> bool:
    with suppress(OSError), closing(HTTPConnection(address)) as connection:
        connection.request("GET", "/readyz")
        return connection.getresponse().status == 200
    return False


def main() -> None:
    measure("the library", SETTINGS["worker_url"])
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
    os.environ.update(TASKMQ_DATABASE_URL=SETTINGS["worker_url"], TASKMQ_URL=f"http://{address}")
    for arguments in ("migrate up", f"{BOOTSTRAP} --output shop.json --url http://{address}"):
        subprocess.run([sys.executable, "-m", "taskmq", *arguments.split()], check=True, stdout=subprocess.DEVNULL)
    with background_process(f"taskmq server --http-addr {address}", TASKMQ_LOG_LEVEL="error"):
        until(lambda: is_ready(address))
        measure("the server", f"http://{address}")


if __name__ == "__main__":
    main()
else:
    app = create_app()
