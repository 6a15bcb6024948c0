"""The pytest plugin in separate pytest runs, and the examples in docs/guides/testing.md."""

import re
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.inbox import Sender

pytest_plugins = ["pytester"]

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs/guides/testing.md").read_text()
SHOP = """
    from taskmq import App
    app = App("sqlite:///own.db")
    @app.task
    def send(to): ...
"""


def test_documented_examples_pass(pytester: pytest.Pytester) -> None:
    shop, tests, _ = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    (settings,) = re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL)
    for name, text in {"shop.py": shop, "test_shop.py": tests, "pyproject.toml": settings}.items():
        (pytester.path / name).write_text(text)
    pytester.runpytest_subprocess("-Werror").assert_outcomes(passed=4)
    assert not (pytester.path / "taskmq.db").exists()


COROUTINES = """
from asgiref.sync import async_to_sync
from django.contrib.auth.models import User
from django.tasks import default_task_backend
from django.test import TestCase

from taskmq.testing import Sandbox


async def afind(pk: int) -> str:
    return (await User.objects.aget(pk=pk)).username


def find(pk: int) -> str:
    return User.objects.get(pk=pk).username


class Coroutines(TestCase):
    def setUp(self):
        app = default_task_backend.app
        self.tasks = self.enterContext(Sandbox(app))
        self.finders = [app.handlers.get(f.__name__) or app.task(name=f.__name__)(f) for f in (find, afind)]

    def test_plain(self):
        user = User.objects.create(username="ada")
        handles = [finder.enqueue(user.pk) for finder in self.finders]
        async_to_sync(self.tasks.arun)()
        self.assertEqual([handle.result() for handle in handles], ["ada", "ada"])

    async def test_coroutine(self):
        user = await User.objects.acreate(username="eve")
        handles = [await finder.aenqueue(user.pk) for finder in self.finders]
        self.assertEqual([await handle.aresult() for handle in handles], ["eve", "eve"])
"""


def test_documented_django_examples_pass(tmp_path: Path) -> None:
    """Tasks run in the transaction of a TestCase, with Django's own test runner and without the example's database."""
    page = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)[2]
    for name, text in {"test_coroutines.py": COROUTINES, "test_accounts.py": page}.items():
        (tmp_path / name).write_text(text)
    command = [sys.executable, "-m", "examples.with_django", "test"]
    environment = {"PYTHONPATH": str(ROOT), "DATABASE": "shop.db"}
    ran = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    assert "Ran 3 tests" in ran.stderr
    assert not (tmp_path / "shop.db").exists()


def test_unused_plugin_imports_nothing_else(tmp_path: Path) -> None:
    """A run of pytest imports nothing of taskmq but the plugin, and Sandbox nothing that starts servers."""
    code = """if True:
        import sys, pytest
        pytest.main(["--collect-only"])
        print(sorted(name for name in sys.modules if name.startswith("taskmq")))
        from taskmq.testing import Sandbox
        print(sorted(name for name in sys.modules if name.startswith("taskmq.testing.")))
    """
    ran = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True, check=True)
    plain, used = ran.stdout.splitlines()[-2:]
    assert plain == "['taskmq', 'taskmq.testing', 'taskmq.testing.plugin']"
    assert used == str(
        [
            f"taskmq.testing.{name}"
            for name in (
                "clock",
                "enqueued",
                "inline",
                "key_rollbacks",
                "plugin",
                "rollbacks",
                "sandbox",
                "sandbox_store",
            )
        ]
    )


def test_setting_isolates_tests_without_fixture(pytester: pytest.Pytester) -> None:
    """Tests that ask for nothing, TestCases and fixtures of the session never touch the app's own store."""
    pytester.makepyfile(
        shop=SHOP,
        test_it="""
        import unittest
        import pytest
        import shop

        @pytest.fixture(scope="session", autouse=True)
        def customers():
            shop.send.enqueue("before")

        def test_plain():
            shop.send.enqueue("one")
            assert len(list(shop.app.tasks())) == 1

        class Case(unittest.TestCase):
            def test_case(self):
                assert list(shop.app.tasks()) == []
        """,
    )
    pytester.makeini("[pytest]\ntaskmq_app = shop:app\npythonpath = .")
    pytester.runpytest_subprocess("-Werror").assert_outcomes(passed=2)
    assert not (pytester.path / "own.db").exists()


def test_an_app_can_be_chosen_by_a_fixture(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        shop=SHOP,
        test_chosen="""
        import pytest, shop

        @pytest.fixture
        def taskmq_app():
            return shop.app

        def test_it(taskmq_sandbox):
            shop.send.enqueue("one")
            taskmq_sandbox.assert_enqueued(shop.send, "one")
        """,
        test_nameless="def test_it(taskmq_sandbox): ...",
    )
    pytester.makeini("[pytest]\npythonpath = .")
    result = pytester.runpytest_subprocess("-Werror")
    result.assert_outcomes(passed=1, errors=1)
    result.stdout.fnmatch_lines(['*set taskmq_app = "module:name"*'])


@pytest.mark.parametrize(("setting", "row_count"), [("", 1), ("taskmq_inbox = true", 0)])
def test_inbox_is_opened_only_with_its_setting(pytester: pytest.Pytester, setting: str, row_count: int) -> None:
    with closing(Sender("sqlite", pytester.path)) as sender:
        sender.insert("send", ["ada"])
        shop = f"from taskmq import App\napp = App({sender.url!r}, inbox={sender.name!r})\napp.task(name='send')(print)"
        pytester.makepyfile(shop=shop, test_it="def test_it(taskmq_sandbox): taskmq_sandbox.run()")
        pytester.makeini(f"[pytest]\ntaskmq_app = shop:app\npythonpath = .\n{setting}")
        pytester.runpytest_subprocess().assert_outcomes(passed=1)
        assert len(sender.errors()) == row_count
