"""Start the provider, the API, two workers and the dashboard, and add sample load. Stop them with Ctrl-C."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import httpx2
from cryptography.fernet import Fernet

PORT = int(os.environ.get("PORT", "8000"))
APP = "examples.documents.tasks:app"
PROGRAMS = (
    f"uvicorn examples.documents.web:api --port {PORT} --log-level warning",
    f"uvicorn examples.documents.provider:api --port {PORT + 1} --log-level warning",
    f"taskmq web --app {APP} --listen 127.0.0.1:{PORT + 2}",
    *[f"taskmq worker {APP} --pool asyncio --log-level warning"] * 2,
)

if "TASKMQ_ENCRYPTION_KEYS" not in os.environ:
    if not (key_file := Path("documents.key")).exists():
        key_file.touch(0o600)
        key_file.write_bytes(Fernet.generate_key())
    os.environ["TASKMQ_ENCRYPTION_KEYS"] = key_file.read_text()
os.environ["PROVIDER_URL"] = f"http://127.0.0.1:{PORT + 1}"
signal.signal(signal.SIGTERM, signal.default_int_handler)
alembic = [sys.executable, "-m", "alembic", "-c", str(Path(__file__).with_name("alembic.ini"))]
subprocess.run([*alembic, "upgrade", "head"], check=True)

with ExitStack() as stack, suppress(KeyboardInterrupt):
    for program in PROGRAMS:
        process = stack.enter_context(subprocess.Popen([sys.executable, "-m", *program.split()]))
        stack.callback(process.terminate)
    transport = httpx2.HTTPTransport(retries=8)  # until the API listens
    client = stack.enter_context(httpx2.Client(base_url=f"http://127.0.0.1:{PORT}", transport=transport, timeout=60))
    for name, paragraph_count in (("Bulk Ltd", 1000), ("Small & Co", 3)):
        customer = client.post("/customers", json={"name": name}).raise_for_status().json()
        text = "\n\n".join(f"Paragraph {n} of {name}. " + "More text. " * (n % 40) for n in range(paragraph_count))
        client.post(f"/customers/{customer}/documents", json={"text": text}).raise_for_status()
    print(f"Try it at http://127.0.0.1:{PORT}, and watch it at the dashboard's address.", flush=True)
    process.wait()
