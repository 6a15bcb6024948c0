"""A task without a query, and one with a query."""

# mypy: ignore-errors
from django.db import connection
from django.tasks import task

from bench.features.programs.meter import record_task


@task
def plain(user, sale):
    record_task()


@task
def with_query(user, sale):
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1")
    record_task()
