"""The names that modules had in earlier releases, and that third-party stores import.

Each maps to the current name in the same module, or to ``module.name`` in this package. A module that is listed here
calls ``install_earlier_names`` (_utils/aliases.py).
"""

EARLIER_NAMES = {
    "taskmq.policy.budget": {"Demand": "budget.Demand", "Reservation": "budget.Reservation"},
    "taskmq.policy.checkpoints": {"awaited_key": "functions.awaited_key", "count_message": "functions.count_message"},
    "taskmq.policy.key_rate": {"came": "limits.tokens_gained", "tokens_gained": "limits.tokens_gained"},
    "taskmq.policy.limits": {
        "LOOK": "MAX_SCANNED",
        "PARK": "MAX_PARKED",
        "ParkedLine": "limits.ParkedCounters",
        "HandlerT": "limits.HandlerT",
        "LimitedKey": "limits.LimitedKey",
        "ParkedCounters": "limits.ParkedCounters",
    },
    "taskmq.policy.partition_fairness": {
        "VirtualTime": "functions.VirtualTime",
        "join": "functions.join",
        "U": "TURN_LENGTH",
    },
    "taskmq.policy.partition_settings": {
        "declare": "partition_settings.declare",
        "declared_when_lent": "partition_settings.declared_when_lent",
        "is_overridden": "partition_settings.is_overridden",
        "override": "partition_settings.override",
        "reset": "partition_settings.reset",
    },
    "taskmq.policy.queue_ranking": {"Line": "QueueRank"},
    "taskmq.policy.schedule": {"MOST": "MAX_CATCH_UP", "FORGET": "UNDECLARED_RETENTION"},
    "taskmq.policy.workflow": {"next_look": "next_review"},
    "taskmq.transport.base": {
        "MOST_SHOWN": "MAX_PAGE_SIZE",
        "MOST_LOOKED_AT": "MAX_SCANNED",
        "MOST_COUNTED": "MAX_COUNTED",
    },
    "taskmq.transport.common.attempts": {"FIRST": "KEEP_FIRST", "LAST": "KEEP_LAST"},
    "taskmq.transport.common.capabilities": {
        "builtin_capabilities": "functions.builtin_capabilities",
        "with_all_features": "functions.with_all_features",
    },
    "taskmq.transport.common.group_commit": {"Call": "GroupCall"},
    "taskmq.transport.common.listing": {
        "place_of": "decode_cursor",
        "LONGEST_SAMPLE": "MAX_SAMPLE_BYTES",
        "SAMPLES_AT_ONCE": "MAX_SAMPLES_PER_CALL",
    },
    "taskmq.transport.connections.reconnect": {
        "RESTART": "RESTART_TIMEOUT",
        "SILENT": "DEAD_HOST_TIMEOUT",
        "ALIVE": "KEEPALIVE_OPTIONS",
        "ServerAway": "ServerUnreachable",
        "Mendable": "RecoverableConfigError",
        "until_back": "retry_while_unreachable",
    },
    "taskmq.transport.connections.server_probe": {
        "LISTENED": "PROBE_TIMEOUT",
        "who_answers": "identify_server",
        "refuse_strangers": "reject_wrong_server",
        "Door": "ServerProbe",
    },
    "taskmq.transport.protocols.aborted": {"HELD": "UNREPORTED"},
    "taskmq.transport.protocols.server_store": {
        "Begin": "StartTask",
        "Begun": "StartResult",
        "End": "FinishTask",
        "Ended": "FinishResult",
        "Keep": "RenewLease",
        "Kept": "RenewResult",
        "Call": "NamespaceSteps",
        "Held": "HeldDelivery",
    },
    "taskmq.transport.protocols.transfer": {"WHERE": "MOVED_ERROR", "Moving": "SupportsTransfer"},
}
