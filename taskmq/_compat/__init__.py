"""The paths, names and rules that only programs and stores written for earlier releases need.

``MOVED`` covers the modules that type annotations and third-party stores could name. An old path imports the same
module object as the new one. For type checkers, ``hatch_build.py`` adds a stub for each old path.

``names.py`` lists the earlier names within modules. The other modules have the earlier rules, and are imported only
when such a name is used. taskmq's own stores use none of them.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "taskmq.carry": "taskmq._handlers.propagation",
    "taskmq.client.calls": "taskmq.client.requests",
    "taskmq.client.held_tasks": "taskmq.client.in_flight",
    "taskmq.client.link": "taskmq.client.connection",
    "taskmq.client.objects": "taskmq.client.models",
    "taskmq.client.target": "taskmq.client.config",
    "taskmq.clock": "taskmq._utils.clock",
    "taskmq.codec": "taskmq._utils.envelope",
    "taskmq.config": "taskmq._config.app_config",
    "taskmq.context": "taskmq._context.context",
    "taskmq.conversion": "taskmq._handlers.conversion",
    "taskmq.decorators": "taskmq._handlers.unwrap",
    "taskmq.derived": "taskmq._handlers.computed_options",
    "taskmq.doctor": "taskmq._doctor",
    "taskmq.durations": "taskmq._utils.durations",
    "taskmq.extras": "taskmq._utils.extras",
    "taskmq.forks": "taskmq._utils.fork_safety",
    "taskmq.hooks": "taskmq._handlers.hooks",
    "taskmq.ids": "taskmq._utils.ids",
    "taskmq.names": "taskmq._utils.validation",
    "taskmq.plural": "taskmq._utils.text",
    "taskmq.policy.allowance": "taskmq.policy.quota",
    "taskmq.policy.ending": "taskmq.policy.transitions",
    "taskmq.policy.pace": "taskmq.policy.key_rate",
    "taskmq.policy.rate": "taskmq._compat.queue_rate",
    "taskmq.policy.rivals": "taskmq.policy.queue_ranking",
    "taskmq.policy.steps": "taskmq.policy.workflow",
    "taskmq.policy.turns": "taskmq.policy.partition_fairness",
    "taskmq.scheduler": "taskmq._scheduling.scheduler",
    "taskmq.settings": "taskmq._config.sources",
    "taskmq.signals": "taskmq._handlers.control_flow",
    "taskmq.signature": "taskmq._handlers.signature",
    "taskmq.steps": "taskmq._workflow_builder",
    "taskmq.transport.aborted": "taskmq.transport.protocols.aborted",
    "taskmq.transport.attempts": "taskmq.transport.common.attempts",
    "taskmq.transport.capabilities": "taskmq.transport.common.capabilities",
    "taskmq.transport.checkpoints": "taskmq.transport.protocols.checkpoints",
    "taskmq.transport.customers": "taskmq.transport.common.customers",
    "taskmq.transport.debouncing": "taskmq.transport.common.debouncing",
    "taskmq.transport.emptying": "taskmq.transport.protocols.purge",
    "taskmq.transport.endings": "taskmq.transport.protocols.endings",
    "taskmq.transport.group": "taskmq.transport.common.group_commit",
    "taskmq.transport.idempotency": "taskmq.transport.common.idempotency",
    "taskmq.transport.keyed": "taskmq.transport.common.idempotency",
    "taskmq.transport.limit_control": "taskmq.transport.protocols.limit_control",
    "taskmq.transport.limit_encoding": "taskmq.transport.common.limit_encoding",
    "taskmq.transport.limit_rules": "taskmq.transport.protocols.limit_rules",
    "taskmq.transport.listing": "taskmq.transport.common.listing",
    "taskmq.transport.moving": "taskmq.transport.protocols.transfer",
    "taskmq.transport.outage": "taskmq.transport.connections.reconnect",
    "taskmq.transport.queue_config": "taskmq.transport.protocols.queue_config",
    "taskmq.transport.reordering": "taskmq.transport.common.reordering",
    "taskmq.transport.scheduling": "taskmq.transport.protocols.scheduling",
    "taskmq.transport.serving": "taskmq.transport.protocols.server_store",
    "taskmq.transport.settings": "taskmq.transport.protocols.queue_config",
    "taskmq.transport.stranger": "taskmq.transport.connections.server_probe",
    "taskmq.transport.task_info": "taskmq.transport.common.task_info",
    "taskmq.transport.terms": "taskmq.transport.common.limit_encoding",
    "taskmq.transport.transfer": "taskmq.transport.protocols.transfer",
    "taskmq.twins": "taskmq._async_variants",
    "taskmq.urls": "taskmq._utils.urls",
    "taskmq.why": "taskmq._diagnostics.explain",
    "taskmq.workflow": "taskmq._workflows.runtime",
}


class MovedModuleFinder:
    """A finder and loader for ``sys.meta_path`` that resolves the paths in ``MOVED``."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Return a spec for an old path, or None for any other name."""
        return ModuleSpec(name, self) if name in MOVED else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create the placeholder that ``exec_module`` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        """Replace the placeholder with the moved module."""
        sys.modules[module.__name__] = import_module(MOVED[module.__name__])
