"""Find the customer and the order of an inbox row, even if the row cannot become a task.

A *scope* names the tasks that must not pass a row: those of one order, or all ordered tasks of one customer.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from msgspec import Raw, json

from taskmq._app.inbox import messages
from taskmq._app.inbox.table import InboxTable, Row
from taskmq._model.message import Message
from taskmq._model.queue import Partition
from taskmq.task import BoundTask, Task

type Scope = tuple[str, ...]

ALL_ORDERS: Scope = ("all",)
_UNKNOWN = sentinel("_UNKNOWN")
_NULL = Raw(b"null")


class Position(NamedTuple):
    """A row's place among the tasks.

    * ``customer``: The customer's name, "" for none, or None if it cannot be computed.
    * ``scope``: The row's order, or a wider scope if that cannot be computed, or None if the row has no order.
    """

    customer: str | None
    scope: Scope | None

    @property
    def held_scope(self) -> Scope | None:
        """The tasks that wait while the row is rejected. A row that names no customer holds no customer's tasks."""
        if self.scope is None or self.scope[0] == "debounce":
            return None
        return ("customer", "") if self.scope == ALL_ORDERS else self.scope


def scopes_of(message: Message, column: str = "") -> list[Scope]:
    """Return the scopes that contain a task, beginning with its order. ``column`` is the ``customer`` of its row."""
    if message.partition is not None and messages.has_order(message):
        customers = {message._customer or "", column or message._customer or ""}
        order = ("order", message.queue, message.partition.code)
        return [order, *(("customer", customer) for customer in customers), ALL_ORDERS]
    if message.debounce is not None:
        return [("debounce", message.queue, message.handler, message._customer or "", message.debounce.key)]
    return []


def may_have_scope(task: Task[..., Any]) -> bool:
    """Return whether a handler's tasks can have an order or a debounce."""
    has_function = task._framework_options is not None or "partition" in task._option_functions
    return has_function or task._is_ordered or "debounce" in task._sender_options


def locate(handlers: Mapping[str, Task[..., Any]], table: InboxTable, row: Row) -> Position:
    """Return a row's position, from as many of its arguments as are valid."""
    with suppress(Exception):  # the handler's types and functions may raise anything
        message = messages.build_message(handlers, table, row)
        return Position(message._customer or "", next(iter(scopes_of(message)), None))
    column = row.customer.decode(errors="replace")
    partition: Any = _UNKNOWN
    order: Any = _UNKNOWN
    queue = ""
    if (task := handlers.get(row.handler.decode(errors="replace"))) is not None:
        arguments = table.read_oversized(row) if len(row.arguments) > table.max_arguments_size else row.arguments
        queue, partition, order = _compute_options(task, arguments)
    if isinstance(partition, Partition) and partition.ordered:
        partition, order = None, order or partition
    customer = partition.code if isinstance(partition, Partition) else column or (None if partition is _UNKNOWN else "")
    if order is _UNKNOWN:
        return Position(customer, ALL_ORDERS if customer is None else ("customer", customer))
    return Position(customer, order and ("order", queue, order.code))


def _compute_options(task: Task[..., Any], arguments: bytes) -> tuple[str, Any, Any]:
    """Return the queue, the ``partition`` and the ``ordered_by`` of a call. The last two may be ``_UNKNOWN``."""
    bound: BoundTask[..., Any] = task
    valid_arguments = {}
    try:
        args, kwargs = messages.split_arguments(arguments)
        if task._framework_options is not None:
            bound = task.using(**task._framework_options(json.decode(args), json.decode(kwargs)))
        valid_arguments = _decode_valid_arguments(task, args, kwargs)
    except Exception:
        if task._framework_options is not None:
            return task.queue, _UNKNOWN, _UNKNOWN

    def compute(name: str, constant: Partition | None) -> Any:
        function = bound._option_functions.get(name)
        with suppress(Exception):  # as for a step, the function may name a missing argument, but not use it
            return constant if function is None else function.make(valid_arguments, is_step=True)
        return _UNKNOWN

    partition, order = bound._partition_options
    return bound.queue, compute("partition", partition), compute("ordered_by", order)


def _decode_valid_arguments(task: Task[..., Any], args: Raw, kwargs: Raw) -> dict[str, Any]:
    """Return the arguments that fit their parameters, by name."""
    signature = task.signature
    with suppress(Exception):
        return signature.by_name(args, kwargs)
    parameters = signature.named_parameters
    names = [parameter.name for parameter in parameters if parameter.kind is not parameter.KEYWORD_ONLY]
    values = dict(zip(names, json.decode(args, type=list[Raw]), strict=False))
    values |= json.decode(kwargs, type=dict[str, Raw])
    slots: dict[str, int | str] = {parameter.name: parameter.name for parameter in parameters}
    slots |= {name: index for index, name in enumerate(names)}
    all_args = Raw(json.encode([values.get(name, _NULL) for name in names]))
    all_kwargs = Raw(json.encode({name: values.get(name, _NULL) for name in slots if name not in names}))
    arguments = {}
    if values.keys() <= slots.keys():  # otherwise the sender may have misspelt a parameter that has a default
        optional_parameters = (parameter for parameter in parameters if parameter.default is not parameter.empty)
        arguments = {
            parameter.name: parameter.default for parameter in optional_parameters if parameter.name not in values
        }
    for name in values.keys() & slots.keys():
        with suppress(Exception):
            arguments[name] = signature.by_name(all_args, all_kwargs, set(slots.values()) - {slots[name]})[name]
    return arguments
