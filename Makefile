# Every command of this repository. Needs make and Python 3.11 or newer; the rest goes into $(VENV).

PYTHON ?= python3
VENV   ?= .venv
BIN    := $(VENV)/bin
# Python compiles modules when they are first imported; most of the installed ones never are.
INSTALL = $(BIN)/pip install --quiet --disable-pip-version-check --no-compile --editable
# Where extra words for pytest go: make test ARGS="-k partition". N is the number of test processes. Many tests wait for
# servers and timeouts, so two processes per core finish soonest.
ARGS ?=
N    ?= $(shell $(PYTHON) -c 'import os; print(min(8, 2 * os.cpu_count()))')

# The tests start a thousand Pythons, and each would compile every module anew.
unexport PYTHONDONTWRITEBYTECODE

SOURCES := taskmq tests bench $(wildcard docs/*.py) $(wildcard examples)
QUICK   := $(wildcard tests/test_*.py) $(addprefix tests/,config handlers importer policy testing utils) \
	$(addprefix tests/worker/test_,executor.py local_queue.py outcome_buffer.py prefetch.py) \
	$(addprefix tests/conformance/test_,memory.py sqlite.py suite.py) \
	-k "not (redis or postgresql or mariadb or pytest_plugin or crowd)"

.DEFAULT_GOAL := help
.PHONY: help demo quick test test-all test-windows types-win32 types-darwin lint packages servers torture test-redis-cluster redis-cluster-up redis-cluster-down pytest check schema format bench docs dist changelog clean

help:  ## what there is
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-18s %s\n", $$1, $$2 }' $(firstword $(MAKEFILE_LIST))

demo: $(VENV)/demo-ready  ## a small shop that publishes and works off tasks, on SQLite
	$(BIN)/python -m examples.demo.demo

quick: lint  ## lint and the fast tests that need no server: under a minute
	$(BIN)/pytest -q -n auto $(QUICK) $(ARGS)

test: packages check  ## everything that must hold before a commit: check, then the test suite and the types for macOS and Windows
	@$(MAKE) --no-print-directory --jobs=3 pytest types-win32 types-darwin

# Each platform has its own cache, and the low priority leaves the processor to the tests that run alongside.
types-win32 types-darwin: types-%: $(VENV)/ready
	nice $(BIN)/mypy --platform $* --cache-dir .mypy_cache/$* --package taskmq

test-windows: packages $(VENV)/ready  ## the smoke test and SQLite's conformance suite with Windows' Python under Wine
	tests/platforms/windows.sh $(BIN)/python $(ARGS)

test-all: export TASKMQ_TEST_ALL = 1
test-all: test  ## the same at large sizes, with more seeds and with every driver

packages:  ## the servers and programs that the tests start, from Debian; as root
	@tests/packages.sh

servers: packages $(VENV)/ready  ## test other versions of servers, drivers and Python, and the worker in Go; ARGS="mysql python-3.14"
	$(BIN)/python -m tests.versions $(ARGS)

pytest: $(VENV)/ready  ## the test suite alone; ARGS="-k word" selects, N=0 runs in one process
	$(BIN)/pytest -n $(N) --dist loadgroup $(ARGS)

test-redis-cluster: $(VENV)/ready  ## the tests of a cluster alone, on three masters of their own
	$(BIN)/pytest -n $(N) tests/transport/redis/test_cluster.py tests/transport/redis/test_cluster_changes.py $(ARGS)

redis-cluster-up: $(VENV)/ready  ## three masters on ports 7380 to 7382, to try things by hand
	@$(BIN)/python -m tests.support.redis_cluster up

redis-cluster-down: $(VENV)/ready  ## end them
	@$(BIN)/python -m tests.support.redis_cluster down

torture: $(VENV)/ready  ## kill, freeze and cut off what works on each store, and count what is lost; ARGS="redis freeze"
	$(BIN)/python -m tests.torture $(ARGS)

lint: $(VENV)/ready  ## lint, format and the import contracts
	$(BIN)/ruff check $(SOURCES)
	$(BIN)/ruff format --check $(SOURCES)
	$(BIN)/lint-imports

check: lint  ## lint and types, without running a test
	$(BIN)/mypy

schema: $(VENV)/ready  ## write the SQL files of the schema, after a change in a tables.py
	$(BIN)/python -m taskmq.transport.sql.schema.generate

format: $(VENV)/ready  ## rewrite the sources in the one format, and fix what can be fixed safely
	$(BIN)/ruff check --fix $(SOURCES)
	$(BIN)/ruff format $(SOURCES)

bench: packages $(VENV)/ready  ## measure everything on this machine and write docs/benchmarks.md; ARGS="worker server" renews those tables
	$(BIN)/python -m bench.page $(ARGS)

docs: $(VENV)/ready  ## the manual as a site: build/manual/index.html
	$(BIN)/python -m sphinx -W --keep-going -q docs build/manual

dist: $(VENV)/ready  ## a wheel and an sdist, in dist/
	$(BIN)/python -m hatchling build

changelog: $(VENV)/ready  ## move the fragments of changes/ into CHANGELOG.md; for releases
	$(BIN)/towncrier build --yes

clean:  ## remove the virtual environment and every cache
	rm -rf $(VENV) .peers .servers .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .hypothesis build dist
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# The marker files are written last, so the next make completes an interrupted installation.
$(VENV)/created:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
		|| { echo "taskmq needs Python 3.11 or newer; $(PYTHON) is $$($(PYTHON) -V 2>&1). Say: make PYTHON=python3.11"; exit 1; }
	@$(PYTHON) -c 'import ensurepip' 2>/dev/null \
		|| { echo "Python's venv module is missing. On Debian: apt-get install python3-venv"; exit 1; }
	$(PYTHON) -m venv $(VENV)
	@touch $@

$(VENV)/demo-ready: pyproject.toml | $(VENV)/created
	$(INSTALL) '.[web]'
	@touch $@

$(VENV)/ready: pyproject.toml | $(VENV)/created
	$(INSTALL) '.[dev]'
	@touch $@ $(VENV)/demo-ready
