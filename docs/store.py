"""Generate the description of the storage layout from the comments of the Lua files and of the SQL tables."""

import re
from pathlib import Path

import taskmq

PACKAGE = Path(taskmq.__file__).parent
LUA = PACKAGE / "_stores" / "redis" / "lua"
TABLE = re.compile(r"CREATE TABLE IF NOT EXISTS (\w+) \(  -- (.*)\n((?: .*\n)+)")
COLUMN = re.compile(
    r"^ +(?:/\* .*? \*/ )?([a-z]\w*) (DOUBLE PRECISION|[A-Z]+(?:\(\d+\))?).*?(?:  -- (.*))?$", re.MULTILINE
)
KEY = re.compile(r"-- ([a-z]+(?::<\S*(?:<[^>]*>\S*)*)?)(?:\s{2,}(\S.*))?")
MORE = re.compile(r"--\s{7,}(\S.*)")
OTHERS = {
    "t:<id>": "a task, as one string that includes its arguments",
    "seq": "the number of tasks that have been enqueued",
    "queues": "ZSET of the queues by number",
    "lock:<name>": "the holder of a named lock, such as the one for maintenance",
    "budgetconf:<q>": "a copy of a queue's settings that only 3.0 writes. A change of the settings deletes it",
    "planned:<q>": "the names of the settings in a queue's plan, which only 3.0 and older releases write",
    "writer": "the oldest release that may write to the namespace, such as 400 for 4.0",
    "samples": "samples of the queues' counts, for the dashboard's charts",
    "rebuild": "the token of a rebuild of the tag index that is in progress",
}
"""The keys whose descriptions do not come from the Lua files."""
NESTED = re.compile(r"\S+(?:, \S+)*\s{2,}\S")


def redis_keys() -> dict[str, str]:
    """Key without its prefix → what it is."""
    found = dict(OTHERS)
    for file in sorted(LUA.rglob("*.lua")):
        key = None
        for line in file.read_text().splitlines():
            if start := KEY.fullmatch(line):
                key, words = start.groups(default="")
                if ":" in key or words.startswith(("ZSET", "HASH", "SET", "LIST", "STRING", "exists", "the last")):
                    found[key] = words
                else:
                    key = None
            elif key and (more := MORE.fullmatch(line)) and not NESTED.match(more[1]):
                found[key] = f"{found[key]} {more[1]}".strip()
            else:
                key = None
    return found


def _row(name: str, *cells: str) -> str:
    return f"| `{name}` | " + " | ".join(cell.replace("|", "\\|").replace("<", "&lt;") for cell in cells) + " |\n"


def _sql(folder: str) -> str:
    """Describe the tables of a ``schema.sql``. A column that differs between engines has its last definition."""
    text = ""
    for table, comment, body in sorted(TABLE.findall((PACKAGE / folder / "schema.sql").read_text())):
        columns = {name: cells for name, *cells in COLUMN.findall(body)}
        text += f"### {table}\n\n{comment.capitalize()}.\n\n| column | type | meaning |\n|---|---|---|\n"
        text += "".join(_row(name, *cells) for name, cells in columns.items()) + "\n"
    return text


def tables() -> dict[str, str]:
    """The name of each part of the page → its Markdown."""
    keys = "| key | what it is |\n|---|---|\n" + "".join(_row(key, what) for key, what in redis_keys().items())
    return {"redis": keys, "sql": _sql("_stores/sql/schema"), "server": _sql("_server/database")}
