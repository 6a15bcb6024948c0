"""Keys and settings of the Redis store."""

import hashlib
import re
import shutil
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskmq._stores.redis.client import scripts
from taskmq._stores.redis.client.local_lua import READS
from taskmq._stores.redis.client.permission import WRITES
from taskmq._stores.redis.client.scripts import library, script
from taskmq._stores.redis.keys import ALONE, NAMED_STRUCTURES, Keys, namespace_prefix

names = st.text(alphabet="a1:/{}.@-", min_size=1, max_size=8)
texts = st.text(alphabet="ab1: {}é!", min_size=1, max_size=8)
KEYS = Keys("taskmq:")


def _key(kind: str, queue: str, text: str) -> bytes:
    if kind == "part":
        return KEYS.partition(queue, text.encode())
    if kind == "parked":
        return KEYS.parked(queue, 1, 1, text.encode())
    if kind in ("line", "turns"):
        return KEYS.of_spec(kind, len(text), queue)
    if kind == "limit":
        return KEYS.limit(text)
    return KEYS.of_queue(kind, queue)


def _meant(kind: str, queue: str, text: str) -> tuple[object, ...]:
    if kind in ("part", "parked"):
        return kind, queue, text
    if kind in ("line", "turns"):
        return kind, len(text), queue
    return (kind, text) if kind == "limit" else (kind, queue)


kinds = st.sampled_from(["part", "parked", "line", "turns", "limit", "state", "conf", "flows", "wake"])


@given(kinds, names, texts, kinds, names, texts)
def test_keys_are_injective(a: str, queue_a: str, text_a: str, b: str, queue_b: str, text_b: str) -> None:
    same = _key(a, queue_a, text_a) == _key(b, queue_b, text_b)
    assert same == (_meant(a, queue_a, text_a) == _meant(b, queue_b, text_b))


@given(names, names)
def test_namespaces_have_distinct_prefixes(a: str, b: str) -> None:
    assert (namespace_prefix("taskmq:", a) == namespace_prefix("taskmq:", b)) == (a == b)


def test_library_registers_every_script() -> None:
    lua_library = library()
    source = lua_library.source().decode()
    assert source.startswith(f"#!lua name=taskmq_{lua_library.digest}\n")
    for name in lua_library.scripts:
        assert f"function_name='{lua_library.function(name)}'" in source
        assert script(name).function.decode() == lua_library.function(name)
        assert scripts.standalone(script(name)).text.endswith(f"return enter_script('{name}', KEYS, ARGV)\n".encode())


def test_change_of_the_builder_renames_the_library() -> None:
    source = re.sub(r"(?m)^_BUILDER_DIGEST = .*", "", Path(scripts.__file__).read_text("utf-8"))
    digest = hashlib.sha256(source.encode()).hexdigest()[:12]
    assert digest == scripts._BUILDER_DIGEST, f'set _BUILDER_DIGEST = "{digest}" in {scripts.__file__}'


@pytest.mark.parametrize("name", ["claim", "include/base"])
def test_change_of_a_lua_file_renames_the_library(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    digest = library().digest
    assert scripts._digest.__wrapped__() == digest
    monkeypatch.setitem(scripts._sources(), name, scripts._sources()[name] + "local added = 1\n")
    assert scripts._digest.__wrapped__() != digest


def test_import_of_the_store_builds_no_lua() -> None:
    program = f"import taskmq._stores.redis.store, {scripts.__name__} as s; print(s._includes.cache_info().misses)"
    assert subprocess.check_output([sys.executable, "-c", program], text=True).strip() == "0"


CALLED = re.compile(r"redis\.call\('(\w+)'")
READING = {word.decode() for word in READS}
LUA_FOLDER = Path(scripts.__file__).parents[1] / "lua"
LUA_FILES = [file for file in LUA_FOLDER.rglob("*.lua") if file.name != "base.lua"]
SERVER_GLOBALS = (
    "cjson cmsgpack error ipairs math next pairs redis select setmetatable string table tonumber tostring type unpack"
)


def test_the_library_has_every_include() -> None:
    includes = scripts._INCLUDE.findall((LUA_FOLDER / "include/base.lua").read_text("utf-8"))
    assert sorted(["base", *includes]) == sorted(file.stem for file in (LUA_FOLDER / "include").iterdir())


@pytest.mark.skipif(not shutil.which("luac5.1"), reason="luac5.1 is not installed")
def test_lua_files_share_only_exports_that_never_change() -> None:
    """A name that is not exported compiles to a global, and would fail only when its line runs."""
    listing = subprocess.check_output(["luac5.1", "-l", "-p", "-"], input=library().text, text=True)
    assert {"redis"} < set(re.findall(r"[GS]ETGLOBAL.*; (\w+)", listing)) <= set(SERVER_GLOBALS.split())
    exported_names = re.findall(r"^exports\.(\w+) =", library().text, re.MULTILINE)
    assert len(exported_names) == len(set(exported_names))
    assert set(re.findall(r"SETUPVAL.*; (\w+)", listing)) & set(exported_names) == set()


def test_scripts_name_their_arguments() -> None:
    """A numbered argument appears only where a variable is declared with it."""
    lines = [line for file in LUA_FILES for line in file.read_text("utf-8").splitlines()]
    assert [
        line for line in lines if re.search(r"ARGV\[\d+\]", line) and not re.match(r" *local [\w, ]+ = ", line)
    ] == []


def test_scripts_read_first_and_write_at_the_end() -> None:
    """No script calls a writing command in its body: all writes go through one place, which discards their replies.

    The fast path writes by itself: what it calls either reads or writes, and nothing reads after the first write.
    """
    include = Path(scripts.__file__).parents[1] / "lua" / "include"
    own = [file.name for file in include.glob("fast_*.lua")]
    text = "".join((include / name).read_text(encoding="utf-8") for name in (*own, "choose.lua"))
    functions = re.findall(r"^(?:local )?function ([\w.]+)\([^\n]*\)\n(.*?)^end$", text, re.MULTILINE | re.DOTALL)
    inlined = ("fast_path.", "store_single_task", "claim_ready_list", "ack_single_task")
    bodies = [re.sub(r"(?<![.\w])call\(", "redis.call(", body) for name, body in functions if name.startswith(inlined)]
    assert len(bodies) == 6
    parts: dict[str, str] = defaultdict(str)
    for name, body in functions:
        parts[name.rpartition(".")[2]] += "" if name.startswith(inlined) else body
    writing = {name for name, body in parts.items() if _writes(body)}
    reading = {name for name, body in parts.items() if _reads(body)}
    while callers := {name for name, body in parts.items() if _calls(body) & reading} - reading:
        reading |= callers
    assert writing
    assert not reading & writing
    for body in bodies:
        before, after = re.split(r"redis\.call\((?:unpack\(mset\)|'MSET')", body)
        assert not _writes(before)
        assert not _calls(before) & writing
        assert not _reads(after)
        assert not _calls(after) & reading
    for file in (*include.glob("*.lua"), *include.parent.glob("*.lua")):
        if file.name not in own:
            text = file.read_text(encoding="utf-8")
            assert set(CALLED.findall(text)) <= READING
            assert text.count("redis.call(unpack") == (file.name == "base.lua")


def _calls(body: str) -> set[str]:
    return set(re.findall(r"(\w+)\(", body))


def _reads(body: str) -> bool:
    return bool(set(CALLED.findall(body)) & READING) or "redis.call(unpack(read_command))" in body


def _writes(body: str) -> bool:
    return bool(set(CALLED.findall(body)) - READING) or bool(re.search(r"redis\.call\(unpack\((?!read_command)", body))


def test_permission_check_covers_every_write_command() -> None:
    text = library().text
    used_commands = {*re.findall(r"(?:write\(|= \{|, \{)'([A-Z]{3,})'", text), *CALLED.findall(text)}
    # Only large batches need these. They precede all other writes, so a denial leaves nothing half stored.
    staging_writes = ("SETRANGE", "PERSIST", "RENAME")
    assert used_commands - READING == {*WRITES, *staging_writes}


def test_flush_recognizes_every_script_key() -> None:
    text = library().text
    key_builders = r"(?:queue|object)_key\(|(?:queue_set|sets_of_specs)\(\w+, |(?:shared|key)_prefix\s+\.\. "
    structures = set(re.findall(rf"(?:{key_builders})'(\w+)[:']", text))
    structures |= set(re.findall(r"'(\w+)'", re.search(r"local structures = \{(.*?)\}", text, re.DOTALL)[1]))  # type: ignore[index]
    structures |= set(re.findall(r"'(\w+)'", re.search(r"DUE = \{(.*?)\}", text)[1]))  # type: ignore[index]
    assert {"t", "turns", "queues", "owing", "leases"} < structures
    assert structures <= set(ALONE) | set(NAMED_STRUCTURES)


def test_cluster_flush_matches_only_taskmq_keys() -> None:
    keys = Keys("taskmq:", "q:{")
    own = [keys.of_queue("state", "q"), keys.of_spec("line", 1, "q"), keys.task("01"), keys.partition("q", b"}:x")]
    assert all(KEYS.is_own(key) for key in (*own, b"taskmq:{*wake}:state", b"taskmq:{*lock:a}b}:lock:a}b"))
    assert not any(KEYS.is_own(key) for key in (b"taskmq:x:{q}:state", b"taskmq:{q}:other", b"{q}:state"))
