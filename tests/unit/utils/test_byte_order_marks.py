"""Files with secrets may begin with a byte-order mark."""

import json

import pytest

from taskmq._protocol.credentials import FORMAT, Credentials
from taskmq._stores.connections.passwords import password_source
from taskmq.cli.metrics_auth import metrics_token
from taskmq.web.signin import read_users

TOKEN = f"tmq_{'0' * 16}_{'a' * 43}"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_secret_is_read_without_the_mark(encoding, tmp_path, monkeypatch):
    def write(name, text):
        (path := tmp_path / name).write_text(text, encoding=encoding)
        path.chmod(0o600)
        return path

    read_password = password_source("the URL", {"password_file": str(write("password", "sésame\r\n"))}, False)
    assert read_password() == {"password": "sésame"}
    monkeypatch.setenv("TASKMQ_METRICS_TOKEN_FILE", str(write("token", f"{TOKEN}\n")))
    assert metrics_token() == TOKEN
    assert read_users(write("users", "kim:hash\n")) == {"kim": "hash"}
    assert Credentials.read(str(write("credentials", json.dumps({"format": FORMAT, "token": TOKEN})))).token == TOKEN
