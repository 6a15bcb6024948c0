"""Describe taskmq's public surface as text, one fact per line.

    python -m tests.release.public_surface    rewrites tests/release/public_surface.txt after an intended change

Descriptions and help texts are left out, so that rewording them is not a change of the surface.
"""

import ast
import enum
import inspect
import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import click

SNAPSHOT = Path(__file__).with_suffix(".txt")
PACKAGE = Path(__file__).parents[2] / "taskmq"

REFERENCE = PACKAGE.parent / "docs/reference"


def public_modules() -> list[str]:
    """Return the modules that the manual calls public. Their ``__all__`` is the public part."""
    text = (REFERENCE / "api.md").read_text()
    lines = [line for line in text.splitlines() if line.startswith("These modules")]
    names = (name.removeprefix("taskmq").lstrip(".") for line in lines for name in re.findall(r"`([\w.]+)`", line))
    return sorted(f"taskmq.{name}".rstrip(".") for name in names)


def documented_objects() -> set[str]:
    """Return the full names of the classes and functions that the pages of the API reference describe."""
    text = "".join(page.read_text() for page in REFERENCE.glob("api/*.md"))
    return {f"taskmq.{name}" for name in re.findall(r"^\.\. auto\w+:: (?:taskmq\.)?(\S+)", text, re.MULTILINE)}


def describe() -> list[str]:
    """Return the current surface."""
    from taskmq.cli.main import cli

    lines = [*_python(), *_commands(cli, "taskmq"), *_http(), *_metrics_and_loggers()]
    return sorted(set(lines))


def _python() -> Iterator[str]:
    return (f"python {name}{_signature(value)}" for name, value in public_objects())


def public_objects() -> Iterator[tuple[str, object]]:
    """Yield each public name of the package and of its classes, with its value."""
    described = set()
    for path in public_modules():
        module = import_module(path)
        for name in getattr(module, "__all__", None) or [name for name in vars(module) if _defined_in(module, name)]:
            value = getattr(module, name)
            yield f"{path}.{name}", value
            if getattr(value, "__name__", name) != name:
                continue  # an alias, whose members are listed under the original name
            if inspect.isclass(value) and value.__module__.startswith("taskmq") and value not in described:
                described.add(value)
                for member in _members(value):
                    # The fields of Django's task class depend on the version of Django.
                    attribute = None if member == "task_class" else inspect.getattr_static(value, member, None)
                    yield f"{path}.{name}.{member}", attribute


def _defined_in(module, name: str) -> bool:
    return not name.startswith("_") and getattr(getattr(module, name), "__module__", None) == module.__name__


def _members(cls: type) -> set[str]:
    own = [base for base in cls.__mro__ if base.__module__.startswith("taskmq")]
    names = {name for base in own for name in (*vars(base), *inspect.get_annotations(base))}
    if issubclass(cls, enum.Enum):
        names |= set(cls.__members__)
    return {name for name in names if not name.startswith("_")}


def _signature(value) -> str:
    """Return the parameters without annotations. Only simple defaults are shown."""
    if inspect.isclass(value):
        if issubclass(value, enum.Enum):
            return ""  # the constructor is Python's, and differs between versions
        value = value.__init__
    value = getattr(value, "__func__", value)
    if not inspect.isfunction(value):
        return ""
    parameters = []
    for parameter in inspect.signature(value).parameters.values():
        default = parameter.default
        if default is not parameter.empty and not isinstance(default, str | int | float | None):
            default = ...
        parameters.append(parameter.replace(annotation=parameter.empty, default=default))
    return str(inspect.Signature(parameters)).replace("=Ellipsis", "=...")


def _commands(command: click.Command, path: str) -> Iterator[str]:
    yield f"command {path}"
    for parameter in command.params:
        if isinstance(parameter, click.Option):
            yield from (f"command {path} {flag}" for flag in (*parameter.opts, *parameter.secondary_opts))
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from _commands(command.get_command(context, name), f"{path} {name}")


def _http() -> Iterator[str]:
    from taskmq._server.app import ROUTES
    from taskmq._server.http.openapi import document

    yield from (f"route {route.name}" for route in ROUTES)
    openapi = document(ROUTES)
    for path, operations in openapi["paths"].items():
        for method, operation in operations.items():
            parameters = " ".join(sorted(parameter["name"] for parameter in operation["parameters"]))
            statuses = " ".join(sorted(operation["responses"]))
            yield f"openapi {method} {path} {operation['operationId']} ({parameters}) {statuses}"
    for name, schema in openapi["components"]["schemas"].items():
        required = schema.get("required", ())
        fields = [f"{field}{'' if field in required else '?'}" for field in schema.get("properties", ())]
        yield f"schema {name}: {' '.join(sorted([*fields, *map(str, schema.get('enum', ()))]))}"


def _metrics_and_loggers() -> Iterator[str]:
    """Find them in the source, because most exist only in a running worker or server."""
    for file in PACKAGE.rglob("*.py"):
        for call in (node for node in ast.walk(ast.parse(file.read_text())) if isinstance(node, ast.Call)):
            name = call.args[0].value if call.args and isinstance(call.args[0], ast.Constant) else None
            if isinstance(name, str) and name.startswith("taskmq"):
                function = ast.unparse(call.func)
                if function.endswith("getLogger"):
                    yield f"logger {name}"
                elif function == "by_queue":  # a gauge whose only label is the queue
                    yield f"metric {name} ('queue',)"
                elif re.search("Counter|[Gg]auge|Histogram", function):
                    values = [*call.args[2:], *(keyword.value for keyword in call.keywords)]
                    labels = [ast.unparse(value) for value in values if isinstance(value, ast.List | ast.Tuple)]
                    yield f"metric {name} {' '.join(labels)}".rstrip()


if __name__ == "__main__":
    SNAPSHOT.write_text("".join(f"{line}\n" for line in describe()))
