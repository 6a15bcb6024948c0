"""The optional store protocols, the types in their signatures, and the way to ask whether a store implements one.

``docs/reference/api.md`` lists the protocols with their marker methods.
"""

from __future__ import annotations

from taskmq.transport.aborted import ReportsAborted
from taskmq.transport.backlogs import ReadsBacklogs
from taskmq.transport.base import AsyncWatch, QuickCheckup, Transactional, Unblocking, Workflows
from taskmq.transport.checkpoints import Checkpoints, Joining, Sent
from taskmq.transport.delays import Delays
from taskmq.transport.endings import ClaimedDeath, Endings, PendingEnding, Post
from taskmq.transport.limit_control import ControlsLimits, ResetsPartitions
from taskmq.transport.limit_rules import DefinesLimits, StoredDefinitions
from taskmq.transport.markers import require, supports
from taskmq.transport.purge import SupportsPurge
from taskmq.transport.queue_config import Difference, FollowsApps, NamesQueues
from taskmq.transport.scheduling import (
    DueSchedules,
    LookForDue,
    ScheduleRow,
    ScheduleTable,
    Scheduling,
    TransactionalSchedules,
    WriteSchedule,
)
from taskmq.transport.transfer import SupportsTransfer

__all__ = [
    "AsyncWatch",
    "Checkpoints",
    "ClaimedDeath",
    "ControlsLimits",
    "DefinesLimits",
    "Delays",
    "Difference",
    "DueSchedules",
    "Endings",
    "FollowsApps",
    "Joining",
    "LookForDue",
    "NamesQueues",
    "PendingEnding",
    "Post",
    "QuickCheckup",
    "ReadsBacklogs",
    "ReportsAborted",
    "ResetsPartitions",
    "ScheduleRow",
    "ScheduleTable",
    "Scheduling",
    "Sent",
    "StoredDefinitions",
    "SupportsPurge",
    "SupportsTransfer",
    "Transactional",
    "TransactionalSchedules",
    "Unblocking",
    "Workflows",
    "WriteSchedule",
    "require",
    "supports",
]
