"""The overview's list of problems: doctor's findings, failed workflows, large backlogs and full limits."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from taskmq._app.doctor.checks import reports_hold, reports_pause
from taskmq._app.doctor.workflows import reports_failed_steps
from taskmq._operate.why.partition_status import Row
from taskmq._stores.base import MAX_COUNTED, Finding
from taskmq.errors import ConfigError
from taskmq.web.blockages import MAX_NAME_LENGTH, Blockage
from taskmq.web.context import PageContext, queue_path
from taskmq.web.formatting import count, number, plain, span
from taskmq.web.pages.hints import Button
from taskmq.web.snapshot import Checkup

MAX_RETRIED = 100
"""Maximum number of failed workflows that one click retries."""
MIN_FLOOD = 1000
"""The backlog from which the overview names a customer that fills its queue."""
FINDING_LINKS = {
    "failing": ("See the errors", "/failures"),
    "dead-letters": ("See the groups", "/failures"),
    "partitions": ("Show stopped customers and orders", "/partitions"),
    "customers": ("See customers", "/partitions"),
    "schedules": ("See schedules", "/schedules"),
    "workflows": ("See workflows", "/workflows"),
    **dict.fromkeys(("workers", "handlers", "misfits", "versions", "heartbeat", "waits"), ("See workers", "/workers")),
}
"""The doctor checks that have a page with more detail."""
FINDING_ADVICE = {
    "failing": "Fix the cause. The Failures page can then retry the tasks without waiting for their backoffs.",
    **dict.fromkeys(("paused", "partitions", "dead-letters"), ""),
}
"""The texts that replace doctor's commands where the dashboard has buttons."""


class Problem(NamedTuple):
    """A line of the list. ``link`` and ``preview`` are a text and a URL, and ``preview`` leads to a bulk action."""

    key: str
    level: str
    text: str
    advice: str = ""
    link: tuple[str, str] | None = None
    button: Button | None = None
    preview: tuple[str, str] | None = None


def read_checkup(context: PageContext) -> Checkup | None:
    """Return doctor's cached findings. They are read again after an outage, or if other queues have workers now."""
    checkup = context.findings.get()
    if checkup and checkup.snapshot and checkup.snapshot.subscriptions != context.snapshot.subscriptions:
        context.findings.forget()
        checkup = context.findings.get()
    if context.findings.error is not None:
        context.missing.append(f"the latest findings could not be read: {context.findings.error}")
    if checkup and any(finding.check == "store" and finding.level == "error" for finding in checkup.findings):
        context.findings.forget()
    return checkup


def list_problems(
    context: PageContext, findings: Sequence[Finding] | None, blockages: Sequence[Blockage], customers: Sequence[Row]
) -> tuple[str, list[Problem]]:
    """Return the heading and the list. The heading counts the errors and warnings, and not what is intended."""
    workflows, floods = list(_workflow_problems(context)), list(_flood_problems(context, customers))
    changes = [finding for finding in findings or () if _reports_changed_setting(finding)]
    faults = [finding for finding in findings or () if not (reports_pause(finding) or finding in changes)]
    faults = [finding for finding in faults if not (workflows and reports_failed_steps(finding))]
    faults.sort(key=lambda finding: (not reports_hold(finding), finding.check != "failing"))
    # Paused handlers and limits have no queue. They are listed from newer data, with their buttons.
    pauses = [finding for finding in findings or () if reports_pause(finding)]
    problems = [
        *(_finding_problem(context, finding) for finding in faults),
        *workflows,
        *(
            _finding_problem(context, finding)._replace(level="Paused")
            for finding in pauses
            if finding.queue is not None
        ),
        *_paused_handler_problems(context),
        *floods,
        *(_blockage_problem(context, blockage) for blockage in blockages),
        *(_finding_problem(context, finding) for finding in changes),
    ]
    if findings is None:
        return "Checking for problems", problems
    if faults or workflows:
        return f"{count(len(faults) + len(workflows), 'problem')} found", problems
    if pauses:
        return "Some tasks are paused", problems
    if floods:
        return "A customer has a large backlog", problems
    return "Some tasks wait for a limit" if blockages else "No problems found", problems


def _reports_changed_setting(finding: Finding) -> bool:
    return finding.check == "settings" and finding._subject is not None


def _finding_problem(context: PageContext, finding: Finding) -> Problem:
    check, queue = finding.check, finding.queue
    advice = FINDING_ADVICE.get(check, finding.fix) if queue else finding.fix
    problem = Problem(
        f"{check} {queue or finding._subject} {finding.fix}", finding.level.capitalize(), finding.text, advice
    )
    if check in FINDING_LINKS:
        text, path = FINDING_LINKS[check]
        problem = problem._replace(link=(text, context.url(path, queue=queue)))
    elif queue is not None:
        problem = problem._replace(link=("See the queue", context.url(queue_path(queue))))
    if _reports_changed_setting(finding):
        link = "Change settings", context.url(f"{queue_path(finding._subject or '')}/settings")
        return problem._replace(level="Changed", advice="The store's value applies.", link=link)
    if check == "rates" and finding._subject is not None:
        problem = problem._replace(text=finding._short_text or finding.text)
        if queue is None:
            return problem._replace(link=("See the limit", context.url("/limits", key=finding._subject)))
        page = context.url("/partitions", queue=queue, code=finding._subject)
        return problem._replace(advice="", link=("Change its plan", f"{page}#plan"))
    if reports_hold(finding):
        preview = "Restart all stopped orders…", context.url("/bulk/retry", held=True)
        return problem._replace(text=finding._short_text or finding.text, preview=preview)
    if check == "paused" and queue is not None:
        return problem._replace(button=Button("resume_queue", "Resume queue", {"queue": queue}))
    if check == "dead-letters" and queue is not None:  # doctor also counts the workflows of failed steps
        return problem._replace(text=f"queue {queue} has {count(context.failed_counts()[queue], 'failed task')}")
    return problem


def _workflow_problems(context: PageContext) -> Iterator[Problem]:
    root_ids: Sequence[str] = ()
    with context.part("the failed workflows"), suppress(ConfigError):
        root_ids = context.groups.get(context.snapshot).workflows
    if root_ids:
        label = "Retry failed steps" if len(root_ids) <= MAX_RETRIED else f"Retry the latest {MAX_RETRIED}"
        yield Problem(
            "failed-workflows",
            "Warning",
            f"{count(len(root_ids), 'workflow has', 'workflows have')} failed steps",
            "Fix the cause, then retry. Steps that have succeeded do not run again.",
            ("See workflows", context.url("/workflows")),
            Button("retry_workflows", label, {"tasks": ",".join(root_ids[:MAX_RETRIED])}),
        )


def _paused_handler_problems(context: PageContext) -> Iterator[Problem]:
    for name in context.snapshot.paused_handlers:
        task_count = sum(queue.by_handler.get(name, 0) for queue in context.snapshot.queues)
        yield Problem(
            f"handler {name}",
            "Paused",
            f"handler {name} is paused, and has {count(task_count, 'unfinished task')}",
            link=("See handlers", context.url("/handlers")),
            button=Button("resume_handler", "Resume handler", {"handler": name}),
        )


def _flood_problems(context: PageContext, customers: Sequence[Row]) -> Iterator[Problem]:
    """Name each customer that has most of a large backlog, or more than is counted."""
    for info in (row.partition for row in customers if not row.partition.ordered):
        queue = context.snapshot.by_name[info.queue]
        total, is_capped = max(info.waiting, queue.ready + queue.retrying), info.waiting >= MAX_COUNTED
        if info.waiting >= MIN_FLOOD and (2 * info.waiting > total or is_capped):
            share = f"{'at least ' if is_capped else ''}{number(info.waiting)} of the {count(total, 'waiting task')}"
            yield Problem(
                f"flood {info.queue} {info.code}",
                "Backlog",
                f"customer {plain(info.code, MAX_NAME_LENGTH)} has {share} in queue {info.queue}",
                link=("See the customer", context.partition_url(info.queue, info.code)),
            )


def _blockage_problem(context: PageContext, blockage: Blockage) -> Problem:
    tasks = f"{'at least ' if blockage.is_capped else ''}{count(blockage.tasks, 'task')}"
    return Problem(
        f"{blockage.link[1]} {min(blockage.queues)}",
        "Waiting",
        blockage.cause,
        f"It holds back {tasks}. The longest wait is {span(context.now - blockage.since)}.",
        blockage.link,
        None if blockage.paused_key is None else Button("resume_limit", "Resume", {"key": blockage.paused_key}),
    )
