"""The ways of serving the dashboard, each with an app on the same store and the values for its sign-in form."""

import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from taskmq import App
from taskmq._protocol.credentials import Credentials
from taskmq.web.signin import add_user
from tests.support.guarded import GuardedProcess
from tests.support.servers import free_port, openssl, skip_without
from tests.support.waiting import until
from tests.unit.server.kit import running
from tests.unit.web.stores import URLS

KIM = {"user": "kim", "password": "correct horse"}
DJANGO_SITE = """
import sys
from socketserver import ThreadingMixIn
from wsgiref.simple_server import WSGIServer, make_server

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.urls import re_path

from taskmq import App
from taskmq.web import Access, Dashboard

middleware = ["django.middleware.csrf.CsrfViewMiddleware"]
settings.configure(ALLOWED_HOSTS=["127.0.0.1"], SECRET_KEY="x", ROOT_URLCONF=__name__, MIDDLEWARE=middleware)
dashboard = Dashboard(App(sys.argv[1]), access=lambda request: Access("kim", act=True))
urlpatterns = [re_path(r"^ops/(?P<path>.*)$", dashboard.django)]
server = make_server("127.0.0.1", 0, get_wsgi_application(), type("Server", (ThreadingMixIn, WSGIServer), {}))
print(f"http://127.0.0.1:{server.server_port}/ops", flush=True)
server.serve_forever()
"""
FASTAPI_SITE = """
import socket
import sys

import uvicorn
from fastapi import FastAPI

from taskmq import App
from taskmq.web import Access, Dashboard

api = FastAPI()
api.mount("/ops", Dashboard(App(sys.argv[1]), access=lambda request: Access("kim", act=True)).asgi)
listener = socket.create_server(("127.0.0.1", 0))
print(f"http://127.0.0.1:{listener.getsockname()[1]}/ops", flush=True)
uvicorn.Server(uvicorn.Config(api, log_level="warning", timeout_graceful_shutdown=1)).run([listener])
"""
SITES = {"django": DJANGO_SITE, "fastapi": FASTAPI_SITE}


class Deployment(NamedTuple):
    app: App
    address: str
    sign_in: Mapping[str, str]


@contextmanager
def _serving(folder: Path, *arguments: str) -> Iterator[str]:
    """Run Python, and return the address that it prints."""
    with GuardedProcess([sys.executable, *arguments], str(folder), stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        try:
            yield process.stdout.readline().decode().strip().rstrip("/")
        finally:
            process.terminate()
            process.wait(20)


@contextmanager
def _tls_proxy(folder: Path, address: str) -> Iterator[str]:
    """Serve an address under ``/tasks`` with nginx, which ends TLS and strips the prefix."""
    program = (
        shutil.which("nginx")
        or shutil.which("nginx", path="/usr/sbin")
        or skip_without("nginx", "apt-get install nginx")
    )
    openssl(
        folder,
        *[
            "req",
            "-x509",
            "-newkey",
            "rsa:2048",
            "-nodes",
            "-subj",
            "/CN=localhost",
            "-keyout",
            "key.pem",
            "-out",
            "cert.pem",
        ],
    )
    port, kinds = free_port(), ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    (folder / "nginx.conf").write_text(
        f"""daemon off; master_process off; pid {folder}/nginx.pid; events {{}}
        http {{ access_log off; {"".join(f"{kind}_temp_path {folder}/{kind};" for kind in kinds)}
          server {{ listen 127.0.0.1:{port} ssl; ssl_certificate cert.pem; ssl_certificate_key key.pem;
            location /tasks/ {{ proxy_pass {address.removesuffix("/tasks")}/;
              proxy_set_header Host $http_host; }} }} }}"""
    )
    command = [program, "-p", str(folder), "-e", str(folder / "error.log"), "-c", str(folder / "nginx.conf")]
    with GuardedProcess(command, str(folder)) as process:
        try:
            until((folder / "nginx.pid").exists)
            yield f"https://127.0.0.1:{port}/tasks"
        finally:
            process.terminate()
            process.wait(10)


@contextmanager
def deployed(kind: str, folder: Path) -> Iterator[Deployment]:
    """Serve the dashboard at ``/ui`` ("server"), in one of ``SITES``, behind a TLS proxy ("tls"), or on a store."""
    if kind == "server":
        with running(folder) as server, App(server.url, credentials=Credentials(token=server.token)) as app:
            yield Deployment(app, f"{server.url}/ui", {"token": server.token})
        return
    url = URLS.get(kind, URLS["sqlite"])(folder)
    add_user(folder / "team", *KIM.values(), read_only=False)
    add_user(folder / "team", "lee", "battery staple", read_only=True)
    web = ["-m", "taskmq", "web", "--url", url, "--listen", "127.0.0.1:0", "--password-file", str(folder / "team")]
    with App(url) as app:
        app.store.now()  # creates the tables
        if kind in SITES:
            with _serving(folder, "-c", SITES[kind], url) as address:
                yield Deployment(app, address, {})
        elif kind == "tls":
            with _serving(folder, *web, "--root-path", "/tasks") as address, _tls_proxy(folder, address) as proxy:
                yield Deployment(app, proxy, KIM)
        else:
            with _serving(folder, *web) as address:
                yield Deployment(app, address, KIM)
