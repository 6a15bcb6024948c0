"""A thread acts for no task, also on a Python whose threads inherit the context that starts them."""

import json

from tests.unit.celery.project import Project

PROGRAM = """
import asyncio, json, threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from taskmq import App

app, pool, locale = App("memory://"), ThreadPoolExecutor(1), ContextVar("locale", default=None)

@app.task(queue="mail")
def send_mail(): ...

def customer_of_new_task():
    return app.get(send_mail.enqueue().id).partition

@app.task(partition=lambda customer: customer)
async def import_file(customer: str) -> dict:
    locale.set("de")
    values = {
        "run_in_executor": await asyncio.get_running_loop().run_in_executor(None, customer_of_new_task),
        "the program's pool": await asyncio.wrap_future(pool.submit(customer_of_new_task)),
        "to_thread": await asyncio.to_thread(customer_of_new_task),
    }
    for thread in (
        threading.Thread(target=lambda: values.update(context=customer_of_new_task()), context=copy_context()),
        threading.Thread(target=lambda: values.update(locale=locale.get())),
    ):
        thread.start()
        await asyncio.to_thread(thread.join)
    return values

with app.worker(queues=["default"]):
    print(json.dumps([import_file.enqueue(customer).result(timeout=60) for customer in ("acme", "bolt")]))
"""


def test_thread_of_a_pool_does_not_act_for_the_task_that_created_it(tmp_path):
    output = Project(tmp_path, {"shop": PROGRAM}, PYTHON_THREAD_INHERIT_CONTEXT="1").script("import shop")
    assert json.loads(output) == [
        {"run_in_executor": None, "the program's pool": None, "to_thread": name, "context": name, "locale": "de"}
        for name in ("acme", "bolt")
    ]
