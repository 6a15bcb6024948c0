"""A shop's accounts: who signs up is checked afterwards, and account and task are made by one transaction.

    python -m examples.with_django migrate
    python -m examples.with_django runserver
    python -m examples.with_django taskmq worker     # on SIGTERM it lets running tasks end

In a project these are parts of ``settings.py``, ``tasks.py``, ``views.py``, ``urls.py`` and ``manage.py``.
"""

import os

import django
from django.conf import settings
from django.core.management import execute_from_command_line

settings.configure(
    SECRET_KEY=os.environ.get("SECRET_KEY", "for development only"),
    ALLOWED_HOSTS=["localhost"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "taskmq.django"],
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": os.environ.get("DATABASE", "shop.db"),
            "OPTIONS": {"transaction_mode": "IMMEDIATE"},
        }
    },
    TASKS={"default": {"BACKEND": "taskmq.django.TaskmqBackend"}},  # it keeps tasks in the database above
)
django.setup()

from django.contrib.auth.models import User  # noqa: E402
from django.db import transaction  # noqa: E402
from django.http import HttpRequest, JsonResponse  # noqa: E402
from django.tasks import task  # noqa: E402
from django.urls import path  # noqa: E402


@task(priority=50)
def check_account(user_id: int) -> str:
    """If it raises, it is tried again; OPTIONS of TASKS say how often."""
    user = User.objects.get(pk=user_id)
    user.is_active = "@" in user.email
    user.save()
    return f"{user.username} is {'welcome' if user.is_active else 'locked out'}"


@transaction.atomic
def sign_up(request: HttpRequest) -> JsonResponse:
    """The task exists if and only if the account does, whatever fails in between."""
    user = User.objects.create_user(request.POST["name"], request.POST["email"], is_active=False)
    return JsonResponse({"check": check_account.enqueue(user.pk).id}, status=202)


def show_check(_: HttpRequest, task_id: str) -> JsonResponse:
    check = check_account.get_result(task_id)
    return JsonResponse({"status": check.status, "errors": len(check.errors)})


urlpatterns = [path("accounts", sign_up), path("checks/<task_id>", show_check)]

if __name__ == "__main__":
    execute_from_command_line()
