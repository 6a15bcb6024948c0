"""Reduce a release's tests to what the compatibility policy promises.

A statement is removed if it uses a private name, directly or through a helper, a fixture or a program in a string.
Checks of a message's wording are removed too, because wording can change.
"""

import ast
import re
from functools import cache
from pathlib import Path
from textwrap import dedent

import taskmq
from tests.release.public_surface import PACKAGE, public_modules

PUBLIC_MODULES = {*public_modules(), "taskmq.cli.main"}
PUBLIC_NAMES = {*taskmq.__all__, "Envelope", "encode", "new_id", "Moment", "SECOND"}
"""The names that are public in any module. Stores need the last five to build a message."""
WORDING_PARAMETERS = (
    "said",
    "says",
    "words",
    "complaint",
    "message",
    "told",
    "sentence",
    "expected_error",
    "expected_text",
)
"""The names under which parametrized tests receive the expected wording."""
_SERVERS = (
    *("faulty", "guarded", "mariadb_server", "mysqldb", "pgbouncer", "rabbitmq_server", "redis_cluster", "servers"),
    *("signals", "silent_proxy", "sql_fill", "sql_servers"),
)
SHARED_HELPERS = (
    *(f"tests/system/simulation/{name}.py" for name in ("patches", "runtime")),
    *(f"tests/support/{name}.py" for name in _SERVERS),
)
"""The modules that a release gets from the checkout, so that its tests keep their servers and simulated time."""
_DJANGO_MODULES = {
    "InvalidTask": "django.tasks.exceptions",
    "TaskResultDoesNotExist": "django.tasks.exceptions",
    "task_enqueued": "django.tasks.signals",
    "task_finished": "django.tasks.signals",
    "task_started": "django.tasks.signals",
}
"""The modules of the names that 2.0's tests import from ``taskmq.django.framework`` and ``django.tasks`` lacks."""
_started_paths: set[Path] = set()
"""Ends the cycle in which a conftest.py imports a test module."""
_SENTENCE = re.compile(r"[A-Za-z]{2}[,:;]? [a-z0-9]+[,:;]? \S|^[a-z]+ [a-z]+$| [a-z]+ $")


def is_public(module: str, name: str) -> bool:
    """Return whether ``from module import name`` is covered by the policy."""
    if module == "taskmq":
        return name in (*taskmq.__all__, "*") or f"taskmq.{name}" in PUBLIC_MODULES
    if (PACKAGE.parent / module.replace(".", "/") / f"{name}.py").exists():
        return False
    return name in PUBLIC_NAMES or (
        not name.startswith("_") and (module in PUBLIC_MODULES or module.startswith("taskmq.testing."))
    )


def drop_unchanged_tests(path: Path, current_path: Path) -> None:
    """Remove the tests that the checkout has unchanged, because CI runs them."""
    if not current_path.exists():
        return
    tree = ast.parse(path.read_text())
    current = {ast.dump(node) for node in ast.parse(current_path.read_text()).body}
    tests = [node for node in tree.body if getattr(node, "name", "").startswith("test_")]
    changed = [
        node for node in tree.body if ast.dump(node) not in current and not isinstance(node, ast.ImportFrom | ast.Expr)
    ]
    if all(node in tests for node in changed):  # otherwise a helper or a table of cases has changed
        tree.body = [node for node in tree.body if node in changed or node not in tests]
        path.write_text(ast.unparse(tree))


def prune_folder(root: Path) -> None:
    """Rewrite every module below ``root/tests``."""
    paths = sorted(root.glob("tests/**/*.py"))
    for path in paths:
        text = re.sub(r"from taskmq\.django\.framework import ([\w, ]+)", _import_from_django, path.read_text())
        # With -Werror, a second run in the same process fails if a test has already imported one of pytest's plugins.
        path.write_text(text.replace("runpytest_inprocess", "runpytest_subprocess"))
    for path in paths:
        _prune(root, path)


def _import_from_django(statement: re.Match[str]) -> str:
    """Return imports of the same names from Django. They share one line, which may be part of a program in a string."""
    names = statement[1].split(", ")
    return "; ".join(f"from {_DJANGO_MODULES.get(name, 'django.tasks')} import {name}" for name in names)


@cache
def _prune(root: Path, path: Path) -> frozenset[str]:
    """Rewrite one module, and return the names that were removed from it."""
    if not path.exists() or path in _started_paths or path.relative_to(root).as_posix() in SHARED_HELPERS:
        return frozenset()
    _started_paths.add(path)
    tree = _WithoutWording().visit(ast.parse(path.read_text()))
    removed = {"site"} if path.name == "test_manual.py" else set()  # the fixture that builds the manual
    if path.name.startswith("test_"):
        for folder in path.relative_to(root).parents:
            removed |= _prune(root, root / folder / "conftest.py")
    tree.body = [node for node in tree.body if _keep_import(root, node, removed)]
    while private := [node for node in tree.body if _uses_private_name(root, node, removed)]:
        removed |= {name for node in private for name in _defined_names(node)}
        tree.body = [node for node in tree.body if node not in private]
    write_if_changed(path, ast.fix_missing_locations(tree))
    return frozenset(removed)


def write_if_changed(path: Path, tree: ast.Module) -> None:
    """Write a module. An unchanged one keeps its text, because a test may look for a line of it in a traceback."""
    if ast.dump(tree) != ast.dump(ast.parse(path.read_text())):
        path.write_text(ast.unparse(tree))


def _keep_import(root: Path, node: ast.stmt, removed: set[str]) -> bool:
    """Remove the private names from an import, add them to ``removed``, and return whether the statement remains."""
    if not isinstance(node, ast.Import | ast.ImportFrom):
        return True
    private = _private_aliases(node, root)
    removed.update(alias.asname or alias.name for alias in private)
    node.names = [alias for alias in node.names if alias not in private]
    return bool(node.names)


def _private_aliases(node: ast.Import | ast.ImportFrom, root: Path | None = None) -> list[ast.alias]:
    if isinstance(node, ast.Import):
        return [alias for alias in node.names if alias.name.startswith("taskmq.") and alias.name not in PUBLIC_MODULES]
    module = node.module or ""
    if module.partition(".")[0] == "taskmq":
        return [alias for alias in node.names if not is_public(module, alias.name)]
    if root is not None and module.startswith("tests"):
        folder = root / module.replace(".", "/")
        missing = _prune(root, folder.with_suffix(".py"))
        return [alias for alias in node.names if alias.name in missing or _prune(root, folder / f"{alias.name}.py")]
    return [alias for alias in node.names if module.startswith("bench")]


def _uses_private_name(root: Path, statement: ast.stmt, removed: set[str]) -> bool:
    for node in ast.walk(statement):
        match node:
            case ast.Name(id=name) | ast.arg(arg=name) if name in removed:
                return True
            case ast.Attribute(attr=name, value=owner) if re.match(r"_[a-z]", name) and _may_be_taskmq(owner):
                return True
            case ast.Attribute(attr=name, value=ast.Name(id="taskmq")) if f"taskmq.{name}" in removed:
                return True
            case ast.Import() | ast.ImportFrom() if _private_aliases(node):
                return True
            case ast.Call(func=ast.Attribute(attr="setattr" | "delitem", value=ast.Name(id="monkeypatch"))):
                return True
            case ast.Constant(value=str(text)) if "taskmq._" in text or _is_private_program(root, text):
                return True
    return False


def _is_private_program(root: Path, text: str) -> bool:
    """Return whether a string is a program, such as a worker's module, that uses a private name."""
    if "import " not in text:
        return False
    try:
        program = ast.parse(dedent(text))
    except SyntaxError:
        return False
    imports = [node for node in program.body if isinstance(node, ast.ImportFrom)]
    return any(_private_aliases(node, root) for node in imports) or any(
        _uses_private_name(root, node, set()) for node in program.body
    )


def _may_be_taskmq(owner: ast.expr) -> bool:
    """Return whether an attribute's owner may be an object of taskmq.

    ``other_service`` is an app of Celery, and ``rig.Rig`` is a class of an example.
    """
    return ast.unparse(owner) not in ("self", "os", "other_service", "rig.Rig")


def _defined_names(node: ast.stmt) -> set[str]:
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return {node.name}
    return {name.id for name in ast.walk(node) if isinstance(name, ast.Name) and isinstance(name.ctx, ast.Store)}


def _last_name(node: ast.expr) -> str:
    return ast.unparse(node).rpartition(".")[2]


class _WithoutWording(ast.NodeTransformer):
    """Removes ``match=`` from ``pytest.raises``, and the assertions that quote a sentence."""

    def visit_Call(self, node: ast.Call) -> ast.AST:
        if ast.unparse(node.func) in ("pytest.raises", "pytest.warns"):
            node.keywords = []
        return self.generic_visit(node)

    def visit_Assert(self, node: ast.Assert) -> ast.AST:
        constants = [part.value for part in ast.walk(node.test) if isinstance(part, ast.Constant)]
        quotes = any(isinstance(text, str) and _SENTENCE.search(text) for text in constants)
        match node.test:
            case ast.Compare(left=expected) | ast.Call(args=[expected, *_]):
                quotes |= _last_name(expected) in WORDING_PARAMETERS
        return ast.Expr(node.test) if quotes else node  # the expression may have effects that later lines need
