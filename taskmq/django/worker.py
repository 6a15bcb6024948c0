"""The app for workers, with Django set up, as a project's ``wsgi.py`` has the one for web servers.

``manage.py taskmq worker`` uses it, and so does ``taskmq worker taskmq.django.worker`` with DJANGO_SETTINGS_MODULE.
Tasks are found in the ``tasks`` modules of ``INSTALLED_APPS``, and wherever those lead. ``taskmq.django.worker:mail``
is the app of ``TASKS["mail"]``.
"""

from __future__ import annotations

import django
from django.apps import apps
from django.conf import settings
from django.utils.module_loading import autodiscover_modules

from taskmq.app import App
from taskmq.django.framework import task_backends
from taskmq.django.registry import register_imported

if not apps.ready:
    django.setup()
autodiscover_modules("tasks")
register_imported()


def __getattr__(alias: str) -> App:
    """The app of an alias of ``TASKS``; ``app`` is that of the default one."""
    alias = "default" if alias == "app" else alias
    if alias not in settings.TASKS:
        raise AttributeError(f"TASKS has no {alias!r}")
    found: App = task_backends[alias].app
    return found
