"""Report schedules that are blocked, conflicting, outdated or removed from the code."""

from __future__ import annotations

from collections.abc import Iterator

from taskmq._doctor.facts import Facts
from taskmq._scheduling.schedule_health import CONFLICT_FIX
from taskmq._scheduling.schedule_options import differing_options
from taskmq.transport.base import Finding


def schedule_health(facts: Facts) -> Iterator[Finding]:
    """Yield a warning for each schedule that does not run as its code says."""
    for info in facts.schedules:
        if info.block is not None and info.block.long:
            yield _make_warning(f"schedule {info.name} is blocked: {info.block.text}", info.block.fix)
        if info.conflict is not None:
            yield _make_warning(f"schedule {info.name}: {info.conflict}", CONFLICT_FIX)
        definition = info.version.definition
        keeps_its_copy = definition.inherited is None and not info.declared and info.status != "over"
        if keeps_its_copy and (options := differing_options(definition.task, facts.handlers)):
            yield _make_warning(
                f"schedule {info.name} differs from its handler in {', '.join(options)}, and does not follow the code",
                "call app.schedule() for it again, with only the options that should differ",
            )
        if info.removed_from_code:
            yield _make_warning(
                f"schedule {info.name} still runs, but the app.schedule() call that created it is no longer in the "
                "code of any live worker",
                f"run `taskmq schedule delete {info.name}`; schedules declared with @app.cron(…, args=…) or "
                "@app.every(…, args=…) stop when their code is removed",
            )


def _make_warning(text: str, fix: str) -> Finding:
    return Finding(check="schedules", level="warning", text=text, fix=fix)
