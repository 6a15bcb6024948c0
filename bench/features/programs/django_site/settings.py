"""The settings for taskmq's backend, or for django-tasks-db."""

import os
from urllib.parse import parse_qsl, urlsplit

from bench.features.programs.meter import SETTINGS

_url = urlsplit(os.environ["TASKMQ_URL"])
SECRET_KEY, USE_TZ = "benchmark", True
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": _url.path[1:],
        "USER": _url.username,
        "HOST": _url.hostname,
        "PORT": _url.port,
        "OPTIONS": dict(parse_qsl(_url.query)),
        "CONN_MAX_AGE": int(os.environ.get("CONN_MAX_AGE", "0")),
    }
}
INSTALLED_APPS = ["django_tasks_db" if SETTINGS["is_peer"] else "taskmq.django", __package__]
_backend = "django_tasks_db.DatabaseBackend" if SETTINGS["is_peer"] else "taskmq.django.TaskmqBackend"
TASKS = {"default": {"BACKEND": _backend}}
