"""Options computed from a task's arguments, as in ``@app.task(limit=lambda account, **_: Limit(account, 1))``.

The function declares the handler parameters that it needs, and may absorb the rest with ``**_``. It receives the same
values as the handler will: converted, and with defaults applied.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from taskmq._utils.annotations import signature_of
from taskmq.errors import InvalidArgument
from taskmq.options import check_options

DERIVED = {"key": "key", "limit": "limit", "partition": "partition", "ordered_by": "partition", "debounce": "debounce"}
"""The options that may be given as functions, and the field of the message that each one sets."""


class Derived:
    """An option that is given as a function. Raises InvalidArgument if it names a parameter that the handler lacks."""

    def __init__(self, option: str, function: Callable[..., Any], name: str, handler: Callable[..., Any]) -> None:
        self._option = option
        self._function = function
        self._subject = f"{option} of {name}"
        parameters = _parameters(function)
        if parameters is None or inspect.iscoroutinefunction(function):
            raise InvalidArgument(f"{self._subject} must be a synchronous function of the arguments, e.g. lambda to: …")
        self._takes_all = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters)
        self._names = frozenset(_names(self._subject, parameters))
        handler_parameters = _parameters(handler)
        if handler_parameters is None or any(
            parameter.kind is parameter.VAR_KEYWORD for parameter in handler_parameters
        ):
            return  # the handler accepts any keyword
        lacking = {p.name for p in parameters if p.name in self._names and p.default is p.empty} - {
            p.name for p in handler_parameters
        }
        if lacking:
            raise InvalidArgument(
                f"{self._subject} takes {', '.join(sorted(lacking))}, which is not a parameter of the handler; it has "
                f"{', '.join(p.name for p in handler_parameters) or 'none'}"
            )

    def make(self, arguments: Mapping[str, Any]) -> Any:
        """Compute the option from the arguments.

        Raise InvalidArgument if the function fails or its result is invalid.
        """
        accepted_arguments = (
            arguments if self._takes_all else {name: arguments[name] for name in self._names if name in arguments}
        )
        try:
            value = self._function(**accepted_arguments)
        except Exception as error:
            raise InvalidArgument(
                f"{self._subject} cannot be computed from these arguments: {type(error).__name__}: {error}; "
                f"set it with using({self._option}=…)"
            ) from error
        try:
            return check_options({self._option: value}).message[DERIVED[self._option]]
        except InvalidArgument as error:
            raise InvalidArgument(f"{self._subject}: {error}") from None


def _parameters(function: Callable[..., Any]) -> list[inspect.Parameter] | None:
    try:
        return list(signature_of(function).parameters.values())
    except (TypeError, ValueError):  # some callables written in C have no signature
        return None


def _names(subject: str, parameters: list[inspect.Parameter]) -> Iterator[str]:
    for parameter in parameters:
        if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.VAR_POSITIONAL):
            raise InvalidArgument(f"{subject} gets its arguments by name, so it cannot have the parameter {parameter}")
        if parameter.kind is not parameter.VAR_KEYWORD:
            yield parameter.name
