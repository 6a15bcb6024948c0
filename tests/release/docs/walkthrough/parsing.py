"""Turn the code blocks and comments of a page into the actions of a reader."""

import doctest
import re
from collections.abc import Iterator
from typing import NamedTuple

_ELEMENT = re.compile(
    r"^```(?P<language>\w*)\n(?P<code>.*?)^```$|^<!-- (?P<directive>test|varies|files|output): (?P<argument>.*?) -->$",
    re.DOTALL | re.MULTILINE,
)
_COMMAND = re.compile(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
_FILE_NAME = re.compile(
    r"\b(?:(?P<save>[Ss]ave)|[Aa]dd|[Ii]n|[Cc]hange)\b[^.`]*(?:`[^`]*`[^.`]*)*?`(?P<name>[\w/]+\.(?:py|toml|csv|jsonl?|txt|sql|mjs))`"
)


class Action(NamedTuple):
    """One thing that the reader does.

    ``kind`` is one of these:

    * ``save``, ``append`` or ``diff``: write ``source`` to the file ``file_name``, or change that file.
    * ``command`` or ``python``: enter ``source`` in a shell or a Python session, and see ``output``.
    * ``output``: see ``output`` in the terminal of the background command that contains ``source``.
    * ``test``: run the hidden command ``source``.
    * ``files``: save the files of the page ``source``.
    """

    kind: str
    source: str
    output: str = ""
    file_name: str = ""
    varying_words: tuple[str, ...] = ()
    position: int = 0
    """The offset of ``output`` in the page."""


def is_walkthrough(text: str) -> bool:
    """Return whether a page shows the output of a command or a Python session."""
    return bool(re.search(r"^```(console|pycon)$", text, re.MULTILINE))


def parse_page(text: str) -> Iterator[Action]:
    """Yield the actions of a page in sequence."""
    file_name, previous_end, terminal = "", 0, ""
    varying_words: tuple[str, ...] = ()
    for element in _ELEMENT.finditer(text):
        paragraph = text[previous_end : element.start()].strip().rpartition("\n\n")[2]
        previous_end = element.end()
        language, code, start = element["language"], element["code"], element.start("code")
        if element["directive"] == "varies":
            varying_words = tuple(element["argument"].split())
            continue
        if element["directive"] == "output":
            terminal = element["argument"]
            continue
        named_file = [None, *_FILE_NAME.finditer(paragraph)][-1]
        if element["directive"]:
            yield Action(element["directive"], element["argument"])
        elif terminal:
            yield Action("output", terminal, code, "", varying_words, start)
        elif language == "console":
            for command in _COMMAND.finditer(code):
                yield Action("command", command[1], command[2], "", varying_words, start + command.start(2))
        elif language == "pycon":
            lines = code.splitlines(keepends=True)
            for example in doctest.DocTestParser().get_examples(code):
                position = start + len("".join(lines[: example.lineno + example.source.count("\n")]))
                while text.startswith("...\n", position):  # the empty line that ends a compound statement
                    position += 4
                yield Action("python", example.source, example.want, "", varying_words, position)
        elif language == "diff":
            file_name = named_file["name"] if named_file else file_name
            yield Action("diff", code, file_name=file_name)
        elif named_file:
            file_name = named_file["name"] if language == "python" else file_name
            yield Action("save" if named_file["save"] else "append", code, file_name=named_file["name"])
        elif language == "python":
            yield Action("append", code, file_name=file_name or "example.py")
        varying_words, terminal = (), ""


def apply_diff(content: str, diff: str) -> str:
    """Return a file's content with the changes of a ``diff`` block. Each run of lines must match exactly once."""
    for hunk in re.split(r"^ ?…\n", diff, flags=re.MULTILINE):
        lines = hunk.splitlines()
        old, new = ("".join(f"{line[1:]}\n" for line in lines if not line.startswith(sign)) for sign in "+-")
        assert content.count(old) == 1, f"the file has {content.count(old)} copies of:\n{old}"
        content = content.replace(old, new)
    return content
