"""A backend for Django's Tasks framework, ``django.tasks``.

Add it to your settings::

    INSTALLED_APPS = [..., "taskmq.django"]
    TASKS = {"default": {"BACKEND": "taskmq.django.TaskmqBackend"}}

Then run ``python manage.py taskmq worker``. ``TaskmqBackend`` lists the available ``OPTIONS``.
"""

from taskmq.django.backend import TaskmqBackend, as_handler, get_app

__all__ = ["TaskmqBackend", "as_handler", "get_app"]
