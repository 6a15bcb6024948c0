"""One task through Django's interface. SIZE tasks arrive singly. The worker of django-tasks-db polls every 20 ms."""

import os
from importlib import import_module

import django
from django.core.management import call_command
from django.db import transaction

from bench.features.programs.meter import SETTINGS, background_process, measure_arrivals

os.environ["DJANGO_SETTINGS_MODULE"] = f"{__package__}.django_site.settings"
django.setup()
call_command("migrate", verbosity=0)
tasks = import_module(f"{__package__}.django_site.tasks")
command = "db_worker --interval 0.02 --no-reload -v 0" if SETTINGS["is_peer"] else "taskmq worker --log-level error"
with background_process(f"django {command}"):
    measure_arrivals("Django", tasks.plain.enqueue)
    measure_arrivals("Django, 55 KB", tasks.plain.enqueue, 700)
    measure_arrivals("Django, in `atomic()`", transaction.atomic(tasks.plain.enqueue))
    measure_arrivals("Django, with a query", tasks.with_query.enqueue)
with background_process(f"django {command}", CONN_MAX_AGE="600"):
    measure_arrivals("Django, with a query and `CONN_MAX_AGE`", tasks.with_query.enqueue)
