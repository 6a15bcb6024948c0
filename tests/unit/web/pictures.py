"""Take the manual's pictures of the dashboard from a real run: ``python -m tests.unit.web.pictures [MINUTES]``.

A worker runs a small shop on SQLite for that long, and the dashboard records the charts meanwhile.
"""

import logging
import random
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from socketserver import ThreadingMixIn
from tempfile import TemporaryDirectory
from threading import Event, Thread
from typing import NamedTuple
from wsgiref.simple_server import WSGIServer, make_server

from playwright.sync_api import sync_playwright

from taskmq import App, Dead, Limit, QueueConfig, current, failed
from taskmq.web import Access, Dashboard
from tests.support.chromium import chromium_program

IMAGES = Path(__file__).parents[3] / "docs" / "images"
DEFAULT_MINUTES = 14
"""Nearly the shortest time axis of the charts."""
CUSTOMERS = ("acme", "bolt", "crest", "dune", "elm")


class Shop(NamedTuple):
    """A running shop, with its dashboard's address and the ids of the tasks that the pictures show."""

    address: str
    waiting_id: str
    workflow_id: str


class Server(ThreadingMixIn, WSGIServer):
    daemon_threads = True


@contextmanager
def running_shop(folder: str, minutes: float) -> Iterator[Shop]:
    """Run the shop for this long, and keep it running inside the block."""
    app = App(f"sqlite:///{folder}/shop.db", queues={"models": QueueConfig(partition_budget="20000/month")})
    mail_is_up, is_done, chance = Event(), Event(), random.Random(1)

    @app.task(name="shop.import_row", queue="imports", partition=lambda customer, **_: customer)
    def import_row(customer: str, row: int) -> None:
        time.sleep(chance.uniform(2, 4))

    @app.task(name="shop.send_receipt", queue="mail")
    def send_receipt(to: str, invoice: int) -> None:
        time.sleep(0.2)
        if not mail_is_up.is_set():
            raise Dead("the mail server has refused the connection")

    provider = Limit("provider", budget="600000/m", cost=1500)

    @app.task(name="shop.answer", queue="models", limit=provider, partition=lambda customer, **_: customer)
    def answer(customer: str, ticket: int) -> None:
        time.sleep(1)
        current().add_cost(chance.randint(1150, 1250))

    @app.task(name="shop.reserve", queue="sales")
    def reserve(sale: int) -> None:
        time.sleep(2)

    @app.task(name="shop.charge", queue="sales")
    def charge(sale: int) -> None:
        time.sleep(3)
        raise Dead("the card was declined")

    @app.task(name="shop.ship", queue="sales")
    def ship(sale: int) -> None: ...

    @app.task(name="shop.release_stock", queue="sales")
    def release_stock(sale: int) -> None:
        time.sleep(1)

    @app.task(name="shop.sell", queue="sales", partition="bolt")
    def sell(sale: int):
        payment = charge.using(after=reserve.step(sale)).step(sale)
        return [ship.using(after=payment).step(sale), release_stock.using(after=failed(payment)).step(sale)]

    def enqueue_traffic() -> None:
        number = 0
        while not is_done.wait(chance.uniform(1, 4)):
            number += 1
            import_row.enqueue(chance.choice(CUSTOMERS[1:]), number)
            send_receipt.enqueue(f"customer{number % 50}@example.com", 1000 + number)

    dashboard = Dashboard(app, access=lambda request: Access("kim", act=True), title="shop")
    with (
        app,
        closing(dashboard),
        make_server("127.0.0.1", 0, dashboard.wsgi, Server) as server,
        app.worker(concurrency=4),
    ):
        mail_is_up.set()
        dashboard.begin()
        Thread(target=server.serve_forever, daemon=True).start()
        traffic = Thread(target=enqueue_traffic)
        traffic.start()
        try:
            sale = sell.enqueue(1042)
            app.customer("crest", queue="models").add_credit(1000, key="payment-1")
            for customer, count in (("bolt", 14), ("crest", 15), ("dune", 3), ("acme", 24)):
                handles = app.enqueue_many([answer.message(customer, ticket) for ticket in range(count)])
            time.sleep(minutes * 15)
            app.enqueue_many([import_row.message("acme", row) for row in range(900)])
            time.sleep(minutes * 25)
            mail_is_up.clear()
            time.sleep(minutes * 8)
            mail_is_up.set()
            time.sleep(minutes * 12)
            yield Shop(f"http://127.0.0.1:{server.server_port}", handles[-1].id, sale.id)
        finally:
            is_done.set()
            traffic.join()
            server.shutdown()


def take_pictures(shop: Shop) -> None:
    """Replace the pictures in the manual. Each ends above the footer, which has the path of the store."""
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium_program(), args=["--disable-gpu"])
        page = browser.new_page(base_url=shop.address, viewport={"width": 1280, "height": 600})

        def save(name: str, max_height: int = 1100) -> None:
            bottom = page.evaluate("document.querySelector('main').getBoundingClientRect().bottom")
            clip = {"x": 0, "y": 0, "width": 1280, "height": min(bottom, max_height)}
            page.screenshot(path=IMAGES / f"{name}.png", full_page=True, clip=clip)  # type: ignore[arg-type]

        for name, path in {
            "overview": "/",
            "why": f"/tasks/{shop.waiting_id}",
            "partitions": "/partitions?queue=imports",
            "customer": "/partitions?code=acme&queue=models",
            "workflow": f"/workflows/{shop.workflow_id}",
            "tasks": "/tasks?q=customer42@example.com",
        }.items():
            page.goto(path)
            save(name, 1400 if name == "customer" else 1100)
        page.goto("/bulk/retry?queue=mail")
        page.click("button:text-is('Retry 10')")
        page.wait_for_selector("h1:has-text('10 of 10 succeeded')", timeout=120_000)
        save("retry")
        browser.close()


if __name__ == "__main__":
    logging.disable(logging.ERROR)
    with TemporaryDirectory() as folder, running_shop(folder, float((sys.argv[1:] or [DEFAULT_MINUTES])[0])) as shop:
        take_pictures(shop)
