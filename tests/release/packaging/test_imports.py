"""The package's import graph."""

import re
import subprocess
import sys
from graphlib import TopologicalSorter
from pathlib import Path

import grimp
import pytest

from tests.release.public_surface import public_modules


def test_modules_have_no_import_cycles() -> None:
    """Imports inside functions and under TYPE_CHECKING count too."""
    graph = grimp.build_graph("taskmq", cache_dir=None)
    graph.remove_import(importer="taskmq.app", imported="taskmq._worker.worker")  # App.worker() creates Worker(app)
    graph.remove_import(importer="taskmq.app", imported="taskmq._worker.execution.eager")  # an eager app runs tasks
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    imports["taskmq"] = set()  # it only re-exports names, on first use
    assert len([*TopologicalSorter(imports).static_order()]) == len(imports)  # CycleError names the modules


def test_no_module_imports_a_test_file():
    pattern = re.compile(r"^ *from tests[\w.]*(\.| import )test_", re.MULTILINE)
    assert [path for path in Path(__file__).parents[2].rglob("*.py") if pattern.search(path.read_text("utf-8"))] == []


def test_optional_modules_are_attributes_that_load_on_first_use():
    code = """if True:
        import inspect, sys, taskmq
        inspect.getmembers(taskmq)
        for name in "alembic celery client django metrics sentry trace web".split():
            assert f"taskmq.{name}" not in sys.modules, name
        for path in sys.argv[1:]:
            assert eval(path).__name__ == path
    """
    subprocess.run([sys.executable, "-c", code, *public_modules()], check=True)


def test_app_with_one_handler_loads_at_most_130_modules():
    code = """if True:
        import sys, taskmq
        @taskmq.App("memory://").task
        def send(to: str) -> None: ...
        print(sum(name.partition(".")[0] == "taskmq" for name in sys.modules))
    """
    assert int(subprocess.check_output([sys.executable, "-c", code])) <= 130


@pytest.mark.parametrize("module", ["taskmq._worker.worker", "taskmq._worker.pools.processes.child_main"])
def test_worker_imports_at_its_start_what_handlers_use(module):
    """A deployment may replace the package's files under a running worker."""
    code = f"import sys, {module}; print(*sys.modules)"
    loaded = set(subprocess.check_output([sys.executable, "-c", code], text=True).split())
    graph = grimp.build_graph("taskmq", cache_dir=None)
    importers = ["taskmq.app", "taskmq.task", "taskmq.handle", "taskmq.logs", "taskmq._app.control_methods"]
    needed = set().union(*map(graph.find_modules_directly_imported_by, importers))
    assert loaded.isdisjoint({"asyncio", "sqlite3", "taskmq._stores.sql"})
    assert {name for name in needed - loaded if not name.startswith("taskmq._worker.")} <= {
        "taskmq._app.doctor",  # a child does not run it
        "taskmq._app.enqueue_groups",  # it needs asyncio
        "taskmq._app.inbox.earlier_rows",  # it is loaded only for an inbox
    }


def test_worker_imports_at_its_start_what_its_services_and_its_exit_use():
    code = "import sys, taskmq._worker.worker; print(*sys.modules)"
    loaded = set(subprocess.check_output([sys.executable, "-c", code], text=True).split())
    graph = grimp.build_graph("taskmq", cache_dir=None)
    services = graph.find_descendants("taskmq._worker.services") & loaded
    needed = set().union(*map(graph.find_modules_directly_imported_by, services))
    assert needed | {"taskmq._worker.lifecycle.process_exit"} <= loaded
