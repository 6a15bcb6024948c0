"""A real RabbitMQ for tests, started on first use and stopped at the end of the xdist group that used it.

It listens only on loopback and has its own ports, Erlang name server, cookie and folder. It takes 10 to 45 seconds to
start, so most tests that need it run in one process (see ``GROUP``).
"""

import atexit
import base64
import hashlib
import json
import os
import secrets
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any, Literal
from urllib.parse import urlencode

import pytest

from taskmq._stores.amqp.topology import PERMISSIONS
from tests.support.guarded import GuardedProcess, freeze
from tests.support.servers import free_port, openssl, skip_without

TIMEOUT = PATIENCE = 200.0
ENOUGH = "10MB"
"""Free space on the disk."""
GROUP = pytest.mark.xdist_group("rabbitmq")
"""The mark of tests that share the broker of one process."""
USERS = {"guest": ".*", "app": PERMISSIONS, "stranger": "^other"}
"""User, whose password is the name → what it may configure, write and read."""
POLICIES: dict[str, dict[str, Any]] = {
    r"^taskmq\.short-": {"max-length": 5},
    r"^taskmq\.limited-": {"delivery-limit": 10},
    r"^taskmq\.ttl-": {"message-ttl": 1500},
    r"^taskmq\.cut-.*\.later\.": {"message-ttl": 1500},
    r"^taskmq\.expires-": {"expires": 1500},
    r"^taskmq\.dropping-": {"max-length": 5, "overflow": "drop-head"},
}
"""The policies of the shared broker. A test selects one by the prefix of its namespace."""
Alarm = Literal["memory", "disk"]
ALARMS: dict[Alarm, tuple[str, tuple[str, ...], tuple[str, ...]]] = {
    "memory": ("set_vm_memory_high_watermark", ("absolute", "1MB"), ("0.4",)),
    "disk": ("set_disk_free_limit", ("1000000GB",), (ENOUGH,)),
}
"""The word of ``rabbitmqctl``, what brings the alarm, and what ends it."""
_ADVANCED = """[{rabbit, [
  {channel_tick_interval, 1000}, {quorum_tick_interval, 1000}, % how often timeouts and expires are checked
  {dead_letter_worker_publisher_confirm_timeout, 10000}, % a step of the documented setup
  {consumer_max_per_channel, 10} % as on Amazon MQ; versions before 3.13 ignore it
]}]."""
_QUIET = "+S 2:2 +sbwt none +sbwtdcpu none +sbwtdio none"


def programs() -> str | None:
    """Return the PATH that contains the broker's scripts, or None if it is not installed.

    Packages put a link to a wrapper on PATH, which would change the user and folder. The real scripts are in the
    wrapper's directory.
    """
    path = f"{os.environ.get('PATH', '')}:/usr/sbin:/usr/bin:/sbin:/bin"
    program = shutil.which("rabbitmq-server", path=path)
    return None if program is None else f"{Path(program).resolve().parent}:{path}"


class RabbitServer:
    """A RabbitMQ node of this process.

    Args:
        peers: Running nodes whose cluster this node joins.
        policies: Policy definitions by the pattern of the queues that they apply to.
        management: Whether to enable the management plugin.

    """

    def __init__(
        self,
        peers: Sequence[RabbitServer] = (),
        policies: Mapping[str, Mapping[str, Any]] | None = None,
        *,
        management: bool = False,
    ) -> None:
        self.node = f"taskmq{len(peers)}@localhost"
        self.management_port = free_port() if management else None
        self._peers, self._policies = list(peers), policies or {}
        self._cookie: str = peers[0]._cookie if peers else secrets.token_hex(16)
        self._path = programs() or skip_without("rabbitmq-server", "apt-get install rabbitmq-server")
        self._process: subprocess.Popen[bytes] | None = None
        self._names: subprocess.Popen[bytes] | None = None
        self._owner = os.getpid()
        memory = "/dev/shm" if os.path.isdir("/dev/shm") else None
        self.folder = tempfile.mkdtemp(prefix="taskmq-rabbitmq-", dir=memory)
        self.port, self._link = free_port(), free_port()
        self._epmd: int = peers[0]._epmd if peers else free_port()
        self._tls_port = free_port()
        self._configure()
        try:
            self.start()
        except BaseException:
            self.stop()
            raise
        atexit.register(self.stop)

    def url(self, user: str = "app", **options: str) -> str:
        """Return a URL for this node and the peers that it joined. The default user has the documented permissions."""
        hosts = ",".join(f"127.0.0.1:{node.port}" for node in (*self._peers, self))
        return f"amqp://{user}:{user}@{hosts}/" + (f"?{urlencode(options)}" if options else "")

    def tls_url(self) -> str:
        """One with TLS, which names the authority of its certificate."""
        return f"amqps://guest:guest@127.0.0.1:{self._tls_port}/?cacertfile={self.folder}/cert.pem"

    # ── life ──

    def start(self) -> None:
        """Start it, and return when it answers."""
        log = Path(self.folder) / "out"
        environment = self._environment()
        if self._names is None and not self._peers:
            self._names = GuardedProcess(
                [shutil.which("epmd", path=self._path) or "epmd", "-port", str(self._epmd), "-address", "127.0.0.1"],
                self.folder,
                env=environment,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
        with log.open("ab") as out:
            self._process = GuardedProcess(
                [shutil.which("rabbitmq-server", path=self._path) or "rabbitmq-server"],
                self.folder,
                stdout=out,
                stderr=out,
                stdin=subprocess.DEVNULL,
                env=environment,
                cwd=self.folder,
            )
        deadline = time.monotonic() + TIMEOUT
        while not self.answers():
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"RabbitMQ does not start: {log.read_text()[-2000:]}")
            time.sleep(0.05)

    def answers(self) -> bool:
        """Return whether the broker accepts connections."""
        with socket.socket() as plain, socket.socket() as tls:
            return plain.connect_ex(("127.0.0.1", self.port)) == tls.connect_ex(("127.0.0.1", self._tls_port)) == 0

    def kill(self) -> None:
        """Kill the broker to simulate a crash."""
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            process.wait(TIMEOUT)

    def shut_down(self) -> None:
        """Stop the node in an orderly way, as a rolling restart does."""
        process, self._process = self._process, None
        if process is not None:
            process.terminate()
            process.wait(TIMEOUT)

    def freeze(self, frozen: bool) -> None:
        """Freeze or resume the broker."""
        assert self._process is not None, "another process has started it"
        freeze(self._process, frozen)

    def stop(self) -> None:
        """End it and remove its folder. Not in a forked child: it is not its server."""
        if os.getpid() != self._owner:
            return
        self.kill()
        names, self._names = self._names, None
        if names is not None:
            names.kill()
            names.wait(TIMEOUT)
        shutil.rmtree(self.folder, ignore_errors=True)

    def alarm(self, resource: Alarm, on: bool) -> None:
        """Let it be short of this, and take no enqueues, or have enough again."""
        operation, short, enough = ALARMS[resource]
        self.control(operation, *(short if on else enough))

    def control(self, *arguments: str) -> str:
        """What ``rabbitmqctl`` says; each call takes seconds."""
        program = shutil.which("rabbitmqctl", path=self._path) or "rabbitmqctl"
        command = [program, "-q", "-n", self.node, *arguments]
        done = subprocess.run(command, env=self._environment(), capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"rabbitmqctl {arguments}: {done.stdout}{done.stderr}"
        return done.stdout

    def evaluate(self, expressions: str) -> None:
        """Run Erlang expressions in the broker. Unlike ``rabbitmqctl eval``, this starts no virtual machine."""
        program = Path(shutil.which("erl", path=self._path) or "erl").resolve().with_name("erl_call")
        command = [str(program), "-address", f"127.0.0.1:{self._link}", "-e"]
        process = subprocess.run(
            command, input=f"{expressions}, ok.\n", env=self._environment(), capture_output=True, text=True, check=False
        )
        assert process.stdout == "{ok, ok}", f"{expressions}: {process.stdout}{process.stderr}"

    # ── settings ──

    def _configure(self) -> None:
        folder = Path(self.folder)
        openssl(folder, "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes",
                "-keyout", "key.pem", "-out", "cert.pem", "-subj", "/CN=127.0.0.1", "-addext",
                "subjectAltName=IP:127.0.0.1")  # fmt: skip
        settings = {
            "listeners.ssl.1": f"127.0.0.1:{self._tls_port}",
            "ssl_options.certfile": f"{folder}/cert.pem",
            "ssl_options.keyfile": f"{folder}/key.pem",
            "listeners.tcp.1": f"127.0.0.1:{self.port}",
            "log.file.level": "warning",
            "log.console": "false",
            "disk_free_limit.absolute": ENOUGH,
            "raft.wal_max_size_bytes": "4000000",
        }
        if self._peers:
            settings["cluster_formation.peer_discovery_backend"] = "classic_config"
            for number, node in enumerate((*self._peers, self), 1):
                settings[f"cluster_formation.classic_config.nodes.{number}"] = node.node
        else:
            settings["load_definitions"] = f"{folder}/definitions.json"
        if self.management_port is not None:
            settings |= {"management.tcp.ip": "127.0.0.1", "management.tcp.port": str(self.management_port)}
            settings |= {"management.disable_stats": "true", "management_agent.disable_metrics_collector": "true"}
        folder.joinpath("rabbitmq.conf").write_text("".join(f"{name} = {value}\n" for name, value in settings.items()))
        folder.joinpath("advanced.config").write_text(_ADVANCED)
        folder.joinpath("enabled_plugins").write_text("[rabbitmq_management]." if self.management_port else "[].")
        folder.joinpath("definitions.json").write_text(json.dumps(_definitions(self._policies)))
        cookie = folder / ".erlang.cookie"
        cookie.write_text(self._cookie)
        cookie.chmod(0o400)

    def _environment(self) -> dict[str, str]:
        folder, loopback = self.folder, "-kernel inet_dist_use_interface {127,0,0,1}"
        return {
            "PATH": self._path,
            "HOME": folder,
            "LANG": "C.UTF-8",
            "ERL_EPMD_PORT": str(self._epmd),
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODENAME": self.node,
            "RABBITMQ_NODE_PORT": str(self.port),
            "RABBITMQ_DIST_PORT": str(self._link),
            "RABBITMQ_MNESIA_BASE": f"{folder}/data",
            "RABBITMQ_LOG_BASE": f"{folder}/log",
            "RABBITMQ_CONFIG_FILE": f"{folder}/rabbitmq",
            "RABBITMQ_ADVANCED_CONFIG_FILE": f"{folder}/advanced.config",
            "RABBITMQ_ENABLED_PLUGINS_FILE": f"{folder}/enabled_plugins",
            "RABBITMQ_CONF_ENV_FILE": "/dev/null",
            "RABBITMQ_PID_FILE": f"{folder}/pid",
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": f"{loopback} {_QUIET}",
            "RABBITMQ_CTL_ERL_ARGS": f"{loopback} {_QUIET}",
            "RUNNING_UNDER_SYSTEMD": "true",  # the process that is started is the node itself, not a shell around it
        }


def _definitions(policies: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    salt = b"salt"
    users = [
        {
            "name": name,
            "password_hash": base64.b64encode(salt + hashlib.sha256(salt + name.encode()).digest()).decode(),
            "hashing_algorithm": "rabbit_password_hashing_sha256",
            "tags": "administrator" if name == "guest" else "",
        }
        for name in USERS
    ]
    permissions = [
        {"user": name, "vhost": "/", "configure": pattern, "write": pattern, "read": pattern}
        for name, pattern in USERS.items()
    ]
    rules = [
        {"vhost": "/", "name": f"policy-{number}", "pattern": pattern, "apply-to": "queues", "definition": definition}
        | {"priority": 0}
        for number, (pattern, definition) in enumerate(policies.items())
    ]
    return {"users": users, "vhosts": [{"name": "/"}], "permissions": permissions, "policies": rules}


@cache
def rabbitmq_server() -> RabbitServer:
    """The server of this process."""
    return RabbitServer(policies=POLICIES, management=True)


def stop_rabbitmq_server() -> None:
    """Stop the server of this process if it runs. The next call of ``rabbitmq_server`` starts an empty one."""
    if rabbitmq_server.cache_info().currsize:
        rabbitmq_server().stop()
        rabbitmq_server.cache_clear()


@contextmanager
def suspend_queues(*names: str) -> Iterator[None]:
    """Suspend the processes of these broker queues, which then behave like queues without a leader."""

    def send(action: str) -> None:
        rabbitmq_server().evaluate(", ".join(f"sys:{action}('%2F_{name}')" for name in names))

    send("suspend")
    try:
        yield
    finally:
        send("resume")
