"""Give each option in the API reference an entry with a type and an anchor, and link the classes in docstrings."""

import ast
import inspect
import re
import sys
import textwrap
from pathlib import Path
from types import UnionType
from typing import Any, Literal, get_args, get_origin

from sphinx.application import Sphinx

API = Path(__file__).parent / "reference/api"
OPTION_CLASSES = {
    "Budget",
    "Config",
    "Debounce",
    "DeclareOptions",
    "Limit",
    "Partition",
    "PublishOptions",
    "QueueConfig",
    "Rate",
    "Retry",
    "ScheduleOptions",
    "TaskOptions",
    "Worker",
}
SEPARATE_MODULES = ("taskmq.client.", "taskmq.outcome.")
"""Their classes share names such as ``Worker`` and ``Retry`` with the library's, so a bare name is ambiguous there."""

BULLET = re.compile(r"^\* ``(\w+)``: (.*(?:\n  .*)*)", re.MULTILINE)
ARGUMENT = re.compile(r"^    (\w+): (.*(?:\n        .*)*)", re.MULTILINE)
ARGUMENTS = re.compile(r"^Args:\n((?:    .*\n)+)", re.MULTILINE)


def _documented_classes() -> dict[str, str]:
    """Return the full name of each class in the reference, by its bare name."""
    pages = "".join(page.read_text() for page in API.glob("*.md"))
    names = re.findall(r"^\.\. auto(?:class|exception):: (?:taskmq\.)?(.+)", pages, re.MULTILINE)
    full_names = (f"taskmq.{name}" for name in names)
    return {name.rpartition(".")[2]: name for name in full_names if not name.startswith(SEPARATE_MODULES)}


CLASSES = _documented_classes()


def describe_options(app: Sphinx, kind: str, name: str, cls: Any, options: Any, lines: list[str]) -> None:
    """Convert the options in a class's docstring to attributes. Raise KeyError for an option that the class lacks."""
    if kind != "class" or name not in {CLASSES[class_name] for class_name in OPTION_CLASSES}:
        return
    types = _option_types(cls)

    def build_entry(option: re.Match[str]) -> str:
        description = " ".join(option[2].split())
        return f".. py:attribute:: {option[1]}\n   :type: {types[option[1]]}\n\n   {description}\n"

    text = ARGUMENTS.sub(lambda section: ARGUMENT.sub(build_entry, section[1]), "\n".join([*lines, ""]))
    lines[:] = BULLET.sub(build_entry, text).splitlines()


def link_classes(app: Sphinx, kind: str, name: str, documented_object: Any, options: Any, lines: list[str]) -> None:
    """Convert each literal that is the name of a documented class to a link."""

    def build_link(literal: re.Match[str]) -> str:
        return f":py:obj:`~{CLASSES[literal[1]]}`" if literal[1] in CLASSES else literal[0]

    if not name.startswith(SEPARATE_MODULES):
        lines[:] = re.sub(r"``([^`]+)``", build_link, "\n".join(lines)).split("\n")


def _option_types(cls: type) -> dict[str, str]:
    """Return the type of each option, as the class's constructor or else its field declares it.

    The source is read, because some constructors accept more types than their fields have, and exist only for type
    checkers.
    """
    types: dict[str, str] = {}
    for base in cls.__mro__:
        if not base.__module__.startswith("taskmq"):
            continue
        (definition,) = ast.parse(textwrap.dedent(inspect.getsource(base))).body
        annotations = {
            ast.unparse(node.target): node.annotation for node in definition.body if isinstance(node, ast.AnnAssign)
        }
        for node in ast.walk(definition):
            if isinstance(node, ast.FunctionDef) and node.name == "__init__":
                parameters = (*node.args.args, *node.args.kwonlyargs)
                annotations |= {parameter.arg: parameter.annotation for parameter in parameters if parameter.annotation}
        namespace = vars(sys.modules[base.__module__])
        types = {name: _spell_type(ast.unparse(hint), namespace) for name, hint in annotations.items()} | types
    return types


def _spell_type(annotation: str, namespace: dict[str, Any]) -> str:
    """Return an annotation with links to the documented classes, and with the members of each private alias."""

    def spell_name(name: re.Match[str]) -> str:
        if name[0] in CLASSES:
            return f"~{CLASSES[name[0]]}"
        alias = namespace.get(name[0])
        if get_origin(alias) is Literal:
            return f"Literal{list(get_args(alias))}"
        if isinstance(alias, UnionType):
            return " | ".join(member.__name__ for member in get_args(alias))
        return name[0]

    return re.sub(r"\b[A-Z]\w+", spell_name, annotation.replace("OptionFunction[", "Callable[..., "))
