"""Import the Tasks framework from Django or from django-tasks. Importing ``checks`` registers its system checks."""

try:
    from django.tasks import TaskContext, TaskResult, TaskResultStatus, checks, exceptions, task, task_backends
    from django.tasks.backends.base import BaseTaskBackend
    from django.tasks.base import Task, TaskError
    from django.tasks.exceptions import TaskResultDoesNotExist
    from django.tasks.signals import task_enqueued, task_finished, task_started
except ImportError:  # before Django 6
    from django_tasks import TaskContext, TaskResult, TaskResultStatus, checks, exceptions, task, task_backends
    from django_tasks.backends.base import BaseTaskBackend
    from django_tasks.base import Task, TaskError
    from django_tasks.exceptions import TaskResultDoesNotExist
    from django_tasks.signals import task_enqueued, task_finished, task_started

InvalidTask = getattr(exceptions, "InvalidTask", None) or exceptions.InvalidTaskError  # its name in django-tasks 0.12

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
