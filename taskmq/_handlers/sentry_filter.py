"""Keep the values of an attempt that has handled an encrypted value out of Sentry, with or without ``instrument``.

The attempt gets its own isolation scope, which its first use of a secret marks. Sentry copies the mark into each event,
log line and span, also from the attempt's threads. The filters run after the program's ``before_send`` callbacks, when
an item is complete. A secret can appear in any form, so they search for none: they keep only what cannot be a value.
"""

import sys
from collections.abc import Callable
from functools import partial
from itertools import chain
from traceback import walk_stack, walk_tb
from typing import Any

lazy import sentry_sdk

from taskmq._handlers.error_reports import OMITTED_MESSAGE, error_chain
from taskmq._handlers.secret_use import watch_secret_use

type Callback = Callable[[Any, Any], Any] | None

_MARK = "taskmq.has_encrypted_values"
_SAFE_ATTRIBUTES = (
    *("code.", "logger.", "process.", "server.", "thread.", _MARK),
    *("sentry.environment", "sentry.op", "sentry.origin", "sentry.release", "sentry.sdk.", "sentry.segment.id"),
)
"""The prefixes of the attributes that describe where a log line or span comes from."""


def protect_attempt() -> None:
    """Isolate an attempt that may handle an encrypted value, if the program uses Sentry."""
    if "sentry_sdk" in sys.modules:
        isolate_attempt()


def isolate_attempt() -> sentry_sdk.Scope:
    """Give the attempt its own scopes, and return its isolation scope. They end with its context variables."""
    with sentry_sdk.isolation_scope() as isolation:
        current = sentry_sdk.Scope.get_current_scope()
    sentry_sdk.Scope.set_isolation_scope(isolation)
    sentry_sdk.Scope.set_current_scope(current)
    watch_secret_use(partial(_mark_scopes, isolation))
    return isolation


def _mark_scopes(attempt_scope: sentry_sdk.Scope) -> None:
    for scope in (attempt_scope, sentry_sdk.get_isolation_scope()):  # an integration may have forked the scope
        scope.set_tag(_MARK, "true")
        scope.set_attribute(_MARK, True)
    wrap_callback("before_send", _filter_event)
    wrap_callback("before_send_log", _filter_log)
    wrap_callback("before_send_span", _filter_span)


def wrap_callback(option: str, wrapper: Callable[[Callback, Any, Any], Any]) -> None:
    """Make the current client call ``wrapper`` with its callback for this option, unless it does so already."""
    if not sentry_sdk.is_initialized():
        return
    options = sentry_sdk.get_client().options
    callback = options.get(option)
    while isinstance(callback, partial) and callback.args:
        if callback.func is wrapper:
            return
        callback = callback.args[0]
    options[option] = partial(wrapper, options.get(option))


def frames_of(event: Any) -> list[Any]:
    """Return the frames of an event's stack traces, outermost first. Those of an exception precede its cause's."""
    errors, threads = (event.get(name, {}).get("values", ()) for name in ("exception", "threads"))
    owners = (event, *reversed(errors), *threads)
    return [frame for owner in owners for frame in (owner.get("stacktrace") or {}).get("frames", ())]


def _filter_event(before_send: Callback, event: Any, hint: Any) -> Any:
    is_marked = _MARK in event.get("tags", ())
    if before_send is not None:
        event = before_send(event, hint)
    if event is None or not is_marked:
        return event
    for name in ("breadcrumbs", "extra", "request"):
        event.pop(name, None)
    for frame in frames_of(event):
        frame.pop("vars", None)
    literals = _literals(hint.get("exc_info", (None, None))[1])
    for error in event.get("exception", {}).get("values", ()):
        error["value"] = _literal_or_omitted(error.get("value"), literals)
    if "message" in event:
        event["message"] = _literal_or_omitted(event["message"], literals)
    if "logentry" in event:
        event["logentry"] = {"message": _literal_or_omitted(event["logentry"].get("message"), literals)}
    return event


def _filter_log(before_send_log: Callback, line: Any, hint: Any) -> Any:
    is_marked = _MARK in line["attributes"]
    if before_send_log is not None:
        line = before_send_log(line, hint)
    if line is None or not is_marked:
        return line
    template = line["attributes"].get("sentry.message.template", line["body"])
    return line | {"body": _literal_or_omitted(template, _literals()), "attributes": _safe_attributes(line)}


def _filter_span(before_send_span: Callback, span: Any, hint: Any) -> Any:
    is_marked = _MARK in span["attributes"]
    if before_send_span is not None:
        span = before_send_span(span, hint) or span  # a span cannot be dropped
    if not is_marked:
        return span
    name = span["name"] if span["name"] in _literals() else span["attributes"].get("sentry.op", "span")
    return span | {"name": name, "attributes": _safe_attributes(span)}


def _safe_attributes(item: Any) -> dict[str, Any]:
    return {name: value for name, value in item.get("attributes", {}).items() if name.startswith(_SAFE_ATTRIBUTES)}


def _literals(error: BaseException | None = None) -> set[str]:
    """Return the string literals of the functions on the current stack, and of those in an exception's tracebacks."""
    tracebacks = [walk_tb(member.__traceback__) for member in error_chain(error)] if error else []
    code_objects = {frame.f_code for frame, _ in chain(walk_stack(sys._getframe()), *tracebacks)}
    return {constant for code in code_objects for constant in code.co_consts if isinstance(constant, str)}


def _literal_or_omitted(text: object, literals: set[str]) -> str:
    return text if isinstance(text, str) and text in literals else OMITTED_MESSAGE
