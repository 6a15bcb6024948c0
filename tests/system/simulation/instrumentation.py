"""Add points of preemption to the worker's source while it is imported.

Call ``install`` before anything imports taskmq. The files stay as they are.
"""

import ast
import builtins
import hashlib
import marshal
import os
import sys
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from importlib.util import cache_from_source
from pathlib import Path
from types import CodeType

from tests.system.simulation.runtime import World

PREEMPTED_MODULES = ("taskmq._worker.", "taskmq._jobs.long_tasks.journal", "taskmq._jobs.long_tasks.runtime")
"""The modules in which a thread can lose the CPU before any statement."""
NEVER_PREEMPTED_MODULES = ("taskmq._worker.pools.processes", "taskmq._worker.lifecycle")
AUDIT_HOOKS = ("reject_spawn",)
"""Never preempted, because Python also calls them while a thread holds a lock of a real database."""


class _PreemptionPoints(ast.NodeTransformer):
    def __init__(self) -> None:
        self._function_depth = 0

    def generic_visit(self, node: ast.AST) -> ast.AST:
        is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        if isinstance(node, ast.FunctionDef) and node.name in AUDIT_HOOKS:
            return node
        self._function_depth += is_function
        super().generic_visit(node)
        for field in ("body", "orelse"):
            statements = getattr(node, field, None)
            if self._function_depth and isinstance(statements, list):
                setattr(node, field, [new for old in statements for new in _with_preemption(old)])
        self._function_depth -= is_function
        return node


def _with_preemption(statement: ast.stmt) -> list[ast.stmt]:
    if isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant):  # a docstring
        return [statement]
    call = ast.Expr(ast.Call(ast.Name("_preempt", ast.Load()), [], []))
    return [ast.copy_location(call, statement), statement]


def _compile_with_preemption(source: str, path: str) -> CodeType:
    """Compile a module, or read the result from a cache next to Python's."""
    cache = Path(cache_from_source(path, optimization="preempted"))
    key = hashlib.sha256(f"{path}{source}".encode() + Path(__file__).read_bytes()).digest()
    with suppress(OSError):
        if (data := cache.read_bytes()).startswith(key):
            return marshal.loads(data.removeprefix(key))
    tree = ast.fix_missing_locations(_PreemptionPoints().visit(ast.parse(source)))
    code = compile(tree, path, "exec", dont_inherit=True)
    with suppress(OSError):
        cache.parent.mkdir(exist_ok=True)
        (temporary_file := cache.with_suffix(f".{os.getpid()}")).write_bytes(key + marshal.dumps(code))
        temporary_file.replace(cache)
    return code


def install() -> None:
    """Instrument the worker's modules when they are imported."""
    assert "taskmq" not in sys.modules, "taskmq has been imported already"
    get_code = SourceFileLoader.get_code

    def get_instrumented_code(loader: SourceFileLoader, name: str) -> CodeType | None:
        if name.startswith(PREEMPTED_MODULES) and not name.startswith(NEVER_PREEMPTED_MODULES):
            return _compile_with_preemption(Path(loader.path).read_text(encoding="utf-8"), loader.path)
        return get_code(loader, name)

    builtins._preempt = World.preempt
    SourceFileLoader.get_code = get_instrumented_code
