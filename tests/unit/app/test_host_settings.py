"""The environment, installer and logging setup of the program that uses taskmq."""

import asyncio
import io
import logging
import sys

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from taskmq import App, ConfigError
from taskmq._utils.extras import how_to_install
from tests.support.databases import Database


def test_url_that_is_set_after_the_app_was_created_is_rejected(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TASKMQ_URL", "")
    with App() as app:
        monkeypatch.setenv("TASKMQ_URL", "memory://")
        with pytest.raises(ConfigError, match="TASKMQ_URL was set after the app was created"):
            app.ref("mail").enqueue()
    with App("sqlite:///taskmq.db") as app:
        assert app.ref("mail").enqueue().state() == "QUEUED"


def test_hint_for_a_missing_extra_names_uv_in_its_environments(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    assert how_to_install("sentry") == "pip install 'sentry-sdk>=3.1'"
    (tmp_path / "pyvenv.cfg").write_text("home = /usr/bin\nimplementation = CPython\nuv = 0.9.0\n")
    assert how_to_install("sentry") == "uv add 'sentry-sdk>=3.1'"


@pytest.mark.simulated
@pytest.mark.parametrize(("style", "template"), [("%", "%(customer)s"), ("{", "{customer}"), ("$", "$customer")])
@pytest.mark.parametrize("has_filter", [False, True])
def test_filter_can_add_its_own_customer_to_the_records_of_a_task_without_one(style, template, has_filter, caplog):
    def add_customer(record):
        if has_filter and getattr(record, "customer", None) is None:
            record.customer = "acme"
        return True

    output, logger = io.StringIO(), logging.getLogger("shop")
    handler = logging.StreamHandler(output)
    handler.setFormatter(logging.Formatter(template, style=style))
    handler.addFilter(add_customer)
    logger.addHandler(handler)
    try:
        with App("memory://") as app:
            pay = app.task(name="pay")(lambda: logger.warning("paid"))
            with app.worker():
                pay.enqueue().result(30)
    finally:
        logger.removeHandler(handler)
    customer = "acme" if has_filter else None
    assert output.getvalue() == f"{customer}\n"
    (record,) = [record for record in caplog.records if record.name == "shop"]
    assert record.customer == customer


def test_embedded_worker_does_not_share_the_async_engine_of_the_routes(tmp_path):
    url = Database("asyncpg", tmp_path).sqlalchemy_url
    app = App("memory://")

    async def query(engine):
        async with engine.connect() as connection:
            return await connection.scalar(text("SELECT 1"))

    @app.resource
    async def task_engine():
        engine = create_async_engine(url)
        yield engine
        await engine.dispose()

    @app.task(name="check_database")
    async def check_database() -> int:
        return await query(task_engine.get())

    async def serve():
        route_engine = create_async_engine(url)
        with app, app.worker():
            assert await query(route_engine) == await (await check_database.aenqueue()).aresult(60) == 1
        await route_engine.dispose()

    asyncio.run(serve())
