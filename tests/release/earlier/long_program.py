"""Suspend a long task with each kind of encrypted value, or resume one that another version has suspended."""

import os
import sys

from taskmq import App
from tests.release.earlier.commits import LAST_RELEASE
from tests.release.earlier.shop import ENCRYPTION_KEY, Shop, register_encrypted_tasks
from tests.release.earlier.storing import store_encrypted_task

if __name__ == "__main__":
    url, shop = os.environ["TASKMQ_URL"], Shop(App("memory://"), LAST_RELEASE, is_recording=False)
    if len(sys.argv) == 1:
        store_encrypted_task(shop, url)
        print(shop.ids["encrypted"])
    else:
        with App(url, namespace="encrypted", encryption_keys=[ENCRYPTION_KEY]) as app:
            register_encrypted_tasks(shop, app)
            (handle := app.handle(sys.argv[1])).send("resume", True)
            with app.worker():
                print(handle.result(60), shop.calls["encrypted"])
