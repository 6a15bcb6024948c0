"""The names of Django's Tasks framework. Importing ``checks`` registers its system checks."""

from django.tasks import TaskContext, TaskResult, TaskResultStatus, checks, task, task_backends
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import Task, TaskError
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.tasks.signals import task_enqueued, task_finished, task_started

__all__ = [
    "BaseTaskBackend",
    "InvalidTask",
    "Task",
    "TaskContext",
    "TaskError",
    "TaskResult",
    "TaskResultDoesNotExist",
    "TaskResultStatus",
    "checks",
    "task",
    "task_backends",
    "task_enqueued",
    "task_finished",
    "task_started",
]
