"""The dashboard in Django's admin, in a separate project."""

from tests.unit.celery.project import Project

SETTINGS = """
SECRET_KEY = "test"
ALLOWED_HOSTS = ["testserver"]
ROOT_URLCONF = "urls"
STATIC_URL = "static/"
INSTALLED_APPS = [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "sessions", "messages")]
INSTALLED_APPS += ["taskmq.django"]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
PROCESSORS = [
    "django.template.context_processors.request",
    "django.contrib.auth.context_processors.auth",
    "django.contrib.messages.context_processors.messages",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {"context_processors": PROCESSORS},
    }
]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db", "ATOMIC_REQUESTS": True}}
TASKS = {"default": {"BACKEND": "taskmq.django.TaskmqBackend"}}
"""
URLS = """
from django.contrib import admin
from django.urls import path

urlpatterns = [path("admin/", admin.site.urls)]
"""
VISITS = """
import io
import django
django.setup()
from django.contrib.auth.models import Permission, User
from django.core.management import call_command
from django.test import Client
from taskmq.django import get_app

ROOT = "/admin/taskmq/dashboard/"
call_command("migrate", verbosity=0)
checks = (["check", "--fail-level=WARNING"], ["makemigrations", "taskmq", "--check"])
for command in (*checks, ["dumpdata"], ["dumpdata", "--all"]):
    call_command(*command, stdout=io.StringIO())
print("anonymous", Client().get(ROOT).status_code)
for permission in ("", "view_dashboard", "change_dashboard"):
    user = User.objects.create_user(permission or "staff", is_staff=True)
    user.user_permissions.set(Permission.objects.filter(codename=permission))
    client = Client(enforce_csrf_checks=True)
    client.force_login(user)
    handle = get_app().ref("send").enqueue()
    has_link = ROOT in client.get("/admin/").text
    page = client.get(f"{ROOT}tasks/{handle.id}")
    form = f"task={handle.id}"
    headers = {"Sec-Fetch-Site": "same-origin"}
    client.post(f"{ROOT}do/cancel_task", form, "application/x-www-form-urlencoded", headers=headers)
    print(user, has_link, client.get(ROOT).status_code, handle.id in page.text, handle.info().state.name)
"""


def test_permissions_decide_who_sees_the_dashboard_and_acts(tmp_path):
    project = Project(tmp_path, {"settings": SETTINGS, "urls": URLS}, DJANGO_SETTINGS_MODULE="settings")
    assert project.script(VISITS).splitlines() == [
        "anonymous 302",
        "staff False 403 False QUEUED",
        "view_dashboard True 200 True QUEUED",
        "change_dashboard True 200 True CANCELLED",
    ]


ADVICE = """
import logging, re, sys
import django
django.setup()
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client

call_command("migrate", verbosity=0)
from taskmq.django.worker import app

client = Client()
client.force_login(User.objects.create_superuser("root"))
handle = app.ref("send").enqueue()
for path in ("", "workers", f"tasks/{handle.id}"):
    page = client.get(f"/admin/taskmq/dashboard/{path}").text
    print(*set(re.findall(r"(?:python )?\\S* ?taskmq worker(?: module:app)?", re.sub("<.*?>", " ", page))))
logging.getLogger("taskmq").addHandler(logging.StreamHandler(sys.stdout))
for name in ("taskmq.worker", "taskmq.task"):
    logging.getLogger(name).warning("run taskmq why %s, or %s", 7, "taskmq doctor")
"""


def test_dashboard_and_logs_name_the_commands_of_manage_py(tmp_path):
    project = Project(tmp_path, {"settings": SETTINGS, "urls": URLS}, DJANGO_SETTINGS_MODULE="settings")
    assert project.script(ADVICE).splitlines() == [
        *["python manage.py taskmq worker"] * 3,
        "run python manage.py taskmq why 7, or python manage.py taskmq doctor",
        "run taskmq why 7, or taskmq doctor",
    ]
