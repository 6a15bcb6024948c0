"""The settings of a Django project with Celery."""

from tests.support.sql_servers import postgres_server

SETTINGS = """
SECRET_KEY = "test"
DATABASES = {{"default": {database!r}}}
CELERY_BROKER_URL = "taskmq://"
"""


def database_settings(vendor, folder):
    if vendor == "sqlite":
        options = {"timeout": 60, "transaction_mode": "IMMEDIATE"}
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": str(folder / "django.db"), "OPTIONS": options}
    from psycopg.conninfo import conninfo_to_dict

    server = postgres_server()
    server.execute(f'CREATE DATABASE "{folder.name}"')
    parameters = conninfo_to_dict(server.dsn())
    address = {name.upper(): parameters.get(name, "") for name in ("host", "port", "user", "password")}
    return {"ENGINE": "django.db.backends.postgresql", "NAME": folder.name, **address}
