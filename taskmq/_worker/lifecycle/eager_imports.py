# ruff: noqa: F401
"""The modules that a producer imports on first use, and that a worker and its children import when they start.

A deployment may replace the package's files under a running worker, which would then load another version's module.
The modules that need asyncio stay lazy, because asyncio would slow the start of every child process.
"""

import taskmq._app.context.task_log
import taskmq._app.enqueueing
import taskmq._handlers.call_forms
import taskmq._jobs.long_tasks.messages
import taskmq._jobs.long_tasks.stored_log
import taskmq._model.expiry
import taskmq._operate.actions.keys
import taskmq._operate.actions.task_polls
import taskmq._operate.why.explain
import taskmq._rules.cron
import taskmq._worker.lifecycle.process_exit
import taskmq.customers
import taskmq.handler_control
