"""Determine which calls a decorated handler accepts.

``functools.wraps`` exposes the parameters of the inner function, but a decorator may supply some of them itself, such
as a database session or a ``mock.patch`` object. A call that does not match those parameters may therefore still be
valid. It is certainly invalid if every decorator only forwards its arguments. Most do, and their bytecode shows it.

The bytecode is compared as text, with one instruction on each line (``_steps``). Variables are reduced to the labels
``wrapped``, ``*args`` and ``**kwargs``, as in ``LOAD *args``, and other names are left out.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from types import CodeType, FunctionType
from typing import Any

from taskmq._utils.annotations import signature_of

_CHANGE = re.compile(
    r"LOAD \*args\nLIST_EXTEND|LOAD \*\*kwargs\n(DICT_|LOAD (update|setdefault)\b|.*\nSTORE_SUBSCR)|STORE \*"
)
"""Bytecode patterns in which a decorator adds arguments to the ones that it receives, or changes them."""


def may_fit(function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Return whether a call may be valid although it does not match the parameters that ``inspect.signature`` shows."""
    while hasattr(function, "__wrapped__"):
        called = function if isinstance(function, FunctionType) else getattr(type(function), "__call__", None)  # noqa: B004
        if isinstance(called, FunctionType) and not _forwards_arguments(called, function.__wrapped__):
            try:
                signature_of(function, follow_wrapped=False).bind(*args, **kwargs)
            except TypeError:
                return False
            return True
        function = function.__wrapped__
    return False


def _forwards_arguments(function: FunctionType, wrapped: Any) -> bool:
    """Return whether a wrapper only forwards its arguments, directly or as ``run(wrapped, *args, **kwargs)``.

    Its bytecode is compared with what this Python version generates for such calls.
    """
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    names = {name: "wrapped" for name, cell in cells.items() if _content(cell) is wrapped}
    code = "\n".join(_steps(function.__code__, names | _variadic_labels(function.__code__)))
    remaining_code = code
    for call in _calls():
        remaining_code = remaining_code.replace(call, "")
    return remaining_code != code and not _CHANGE.search(remaining_code)


def _content(cell: Any) -> Any:
    try:
        return cell.cell_contents
    except ValueError:  # the cell is still empty
        return None


def _example(wrapped: Any, run: Any, *args: Any, **kwargs: Any) -> None:
    """Provide the bytecode of the two ways to forward arguments. This function is never called."""
    run(wrapped, *args, **kwargs)
    wrapped(*args, **kwargs)


@cache
def _calls() -> tuple[str, str]:
    """Return the bytecode patterns of the two calls in ``_example``, each starting at its first argument."""
    steps = list(_steps(_example.__code__, {"wrapped": "wrapped", **_variadic_labels(_example.__code__)}))
    ends = [at + 1 for at, step in enumerate(steps) if step.startswith("CALL_FUNCTION_EX")]
    starts = [next(at for at, step in enumerate(steps[: ends[0]]) if step == "LOAD wrapped")]
    starts.append(next(at for at, step in enumerate(steps) if at > ends[0] and step == "LOAD *args"))
    return "\n".join(steps[starts[0] : ends[0]]), "\n".join(steps[starts[1] : ends[1]])


def _variadic_labels(code: CodeType) -> dict[str, str]:
    """Map the code's names for ``*args`` and ``**kwargs`` to those labels."""
    names = list(code.co_varnames[code.co_argcount + code.co_kwonlyargcount :])
    flags = {"*args": inspect.CO_VARARGS, "**kwargs": inspect.CO_VARKEYWORDS}
    return {names.pop(0): label for label, flag in flags.items() if code.co_flags & flag}


def _steps(code: CodeType, names: Mapping[str, str]) -> Iterator[str]:
    """Yield the instructions of a function and its nested functions, ignoring the scope of each variable."""
    import dis  # imported lazily: only needed when a call to a decorated handler looks wrong

    for step in dis.get_instructions(code):
        if step.opname in ("PUSH_NULL", "PRECALL", "CACHE", "MAKE_CELL", "LOAD_CLOSURE", "COPY_FREE_VARS"):
            continue
        values = step.argval if isinstance(step.argval, tuple) else (step.argval,)
        if step.opname.startswith(("LOAD_", "STORE_")) and step.opname != "STORE_SUBSCR":
            for kind, value in zip(re.findall("LOAD|STORE", step.opname), values, strict=False):
                yield f"{kind} {names.get(value, value) if isinstance(value, str) else ''}"
        else:
            yield f"{step.opname} {step.arg}"
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _steps(constant, names)
