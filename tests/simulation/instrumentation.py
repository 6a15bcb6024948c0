"""Change taskmq's source while it is imported: add points of preemption, and plant a fault.

Call ``install`` before anything imports taskmq. The files stay as they are.
"""

from __future__ import annotations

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

from tests.simulation.planted_faults import PlantedFault
from tests.simulation.runtime import World

PREEMPTED_MODULES = ("taskmq.worker.", "taskmq._handlers.journal", "taskmq._handlers.long_task_runtime")
"""The modules in which a thread can lose the CPU before any statement."""
NEVER_PREEMPTED_MODULES = ("taskmq.worker.pools.processes", "taskmq.worker.lifecycle")


class _PreemptionPoints(ast.NodeTransformer):
    def __init__(self) -> None:
        self._function_depth = 0

    def generic_visit(self, node: ast.AST) -> ast.AST:
        is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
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
    """Compile a module, or read the result from a cache beside Python's own."""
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


def _preempt() -> None:
    if World.active is not None:
        World.active.preempt()


def install(fault: PlantedFault | None, *, preempts: bool = True) -> None:
    """Instrument every module of taskmq that is imported from now on."""
    assert "taskmq" not in sys.modules, "taskmq has been imported already"
    get_code, read_text = SourceFileLoader.get_code, Path.read_text

    def read_with_fault(path: Path, *args: str, **kwargs: str) -> str:
        text = read_text(path, *args, **kwargs)
        return fault.apply(text) if fault is not None and fault.is_in(path) else text

    def get_instrumented_code(loader: SourceFileLoader, name: str) -> CodeType | None:
        is_preempted = preempts and name.startswith(PREEMPTED_MODULES) and not name.startswith(NEVER_PREEMPTED_MODULES)
        if not is_preempted and not (fault is not None and fault.is_in(Path(loader.path))):
            return get_code(loader, name)
        source = Path(loader.path).read_text(encoding="utf-8")
        if is_preempted:
            return _compile_with_preemption(source, loader.path)
        return compile(source, loader.path, "exec", dont_inherit=True)

    builtins._preempt = _preempt
    SourceFileLoader.get_code = get_instrumented_code
    if fault is not None:
        Path.read_text = read_with_fault  # the Lua scripts are read with it too
