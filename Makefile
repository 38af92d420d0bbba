# Two targets for a newcomer: `make demo` and `make test`. Both set up `.venv` first.
PYTHON ?= python3
VENV   := .venv
BIN    := $(VENV)/bin
NEWEST := .venv-newest
DOCS_VENV := .venv-docs
# Test files that run at the same time. More than there are cores, because the tests mostly wait for agents.
WORKERS ?= 6
# uv's list of Python builds, from which `make lock` takes those for hosts
PYTHONS := https://raw.githubusercontent.com/astral-sh/uv/main/crates/uv-python-managed/download-metadata.json
UV     := $(shell command -v uv 2>/dev/null)
# The tests keep their files in memory if there is room and TMPDIR is not set: on a disk each fsync waits for those of all other
# tests. They take about 2 GB, and stay until the next run.
MEMORY := $(if $(TMPDIR),,$(shell findmnt -bnro AVAIL,OPTIONS /dev/shm 2>/dev/null | awk '$$1 > 6e9 && !/noexec/ {print "/dev/shm"; exit}'))
TEST_PYTHON := $(if $(MEMORY),TMPDIR=$(MEMORY)) $(BIN)/python
PYTEST_ARGS := -m pytest -o tmp_path_retention_count=1
PYTEST := $(TEST_PYTHON) $(PYTEST_ARGS)
# The tests of `make test`, `make alone` and `make coverage`. TESTS=PATH narrows them.
SUITE := -m 'not soak and not slow' -n $(WORKERS) --dist loadfile --no-loadscope-reorder $(TESTS)

# Setup compiles all modules, which uv doesn't do, and Python may write compiled files. Without them each start takes twice as long.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: demo quick test alone coverage slow hosts drills check format lint types contracts bench soak snapshots screens reference docs man dist distcheck setup lock newest clean

setup: $(VENV)/.ready

# requirements.txt has the exact versions and hashes; `make lock` updates it.
$(VENV)/.ready: pyproject.toml requirements.txt Makefile
ifneq ($(UV),)
	@$(UV) venv --quiet --allow-existing --python $(PYTHON) $(VENV)
	@$(UV) pip install --quiet --python $(BIN)/python --require-hashes -r requirements.txt
	@$(UV) pip install --quiet --python $(BIN)/python --no-deps --no-build-isolation -e .
else
	@$(PYTHON) -c 'import ensurepip' 2>/dev/null || { echo "setup: $(PYTHON) can't make a virtual environment; on Debian: apt install python3-venv" >&2; exit 1; }
	@$(PYTHON) -m venv $(VENV)
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-deps --require-hashes -r requirements.txt
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-deps --no-build-isolation -e .
endif
	@$(BIN)/python -m compileall -qq -j 0 $(VENV)/lib discovery agent tui demo_fleet.py || true
	@$(BIN)/python -c 'from agent.node.command import write_code_archive; write_code_archive()' || true
	@touch $@

lock: setup
	$(BIN)/uv pip compile --quiet --upgrade --universal --python-version 3.11 --generate-hashes --no-header \
	  --no-emit-index-url --no-emit-find-links --extra dev pyproject.toml -o requirements.txt
	$(BIN)/uv pip compile --quiet --upgrade --universal --python-version 3.11 --generate-hashes --no-header \
	  --no-emit-index-url --no-emit-find-links docs/requirements.in -o docs/requirements.txt
	UV_PYTHON_DOWNLOADS_JSON_URL=$${UV_PYTHON_DOWNLOADS_JSON_URL:-$(PYTHONS)} $(BIN)/python -m tui.deploy.python_builds >$(VENV)/pythons.json
	mv $(VENV)/pythons.json tui/deploy/pythons.json

# Tests with the newest release of every package, also beyond the limits of pyproject.toml. Deprecated calls are errors.
newest:
	rm -rf $(NEWEST) && $(PYTHON) -m venv $(NEWEST)
	$(NEWEST)/bin/python -m pip install --quiet --disable-pip-version-check --upgrade \
	  $$($(PYTHON) -c 'import re, tomllib; p = tomllib.load(open("pyproject.toml", "rb"))["project"]; print(*{re.match(r"[\w-]+", d)[0] for d in p["dependencies"] + p["optional-dependencies"]["dev"]})')
	$(NEWEST)/bin/python -m pip install --quiet --disable-pip-version-check --no-deps --no-build-isolation -e .
	PYTHONWARNINGS=error::DeprecationWarning,error::FutureWarning $(NEWEST)/bin/python -m pytest -m 'not soak and not fleet' \
	  -W error::DeprecationWarning -W error::FutureWarning -n 2 --dist loadfile

demo: setup
	@$(BIN)/python demo_fleet.py

# Without the tests that start agents, simulate a fleet or draw the console, and the files that start Python or a
# server for each test.
NOT_QUICK := fleet hosts sim stored tui/console tui/deploy agent/alerts/test_apprising.py agent/daemons/test_class_main.py \
  agent/programs/supervisor/test_run_files.py agent/process/test_nursery.py tui/cli/test_sandbox.py tui/cli/test_terminal.py \
  agent/alerts/deliver/test_send_watch.py agent/node/test_large_mesh.py discovery/backbone/test_nats_servers.py \
  discovery/backbone/test_nats_backbone.py
quick: setup
	$(PYTEST) -m 'not soak and not slow and not fleet' $(addprefix --ignore=tests/,$(NOT_QUICK)) -n 4 --dist loadfile --no-loadscope-reorder

test: setup
	$(PYTEST) $(SUITE)

alone: setup
	$(PYTEST) -p tests.alone $(SUITE)

# Prints the table even if a test failed, and exits with the status of the tests.
coverage: setup
	rm -rf .coverage
	$(TEST_PYTHON) -m coverage run $(PYTEST_ARGS) --timeout=1200 $(SUITE); status=$$?; \
	  $(BIN)/coverage combine -q && $(BIN)/coverage json -q -o - | $(BIN)/python -m tests.branch_coverage && exit $$status

slow: setup
	$(PYTEST) -m 'slow and not soak' -n $(WORKERS) --dist loadfile --no-loadscope-reorder

# Each file boots up to four hosts; more files at a time only wait for the processors.
hosts: setup
	$(BIN)/python -m pytest tests/hosts -n 3 --dist loadfile

# All drills, or with DRILL=NAME one drill or group.
drills: setup
	$(BIN)/python -m tests.drills $(DRILL)

soak: setup
	$(BIN)/python -m pytest -m 'soak or hypothesis or seeded' --hypothesis-profile=soak --timeout=3600

format: setup
	$(BIN)/ruff format .

lint: setup
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .

types: setup
	$(BIN)/mypy

contracts: setup
	$(BIN)/lint-imports

check: lint types contracts test slow

bench: setup
	$(BIN)/python -m bench

snapshots: setup
	QD_UPDATE_SNAPSHOTS=1 $(PYTEST) tests/tui tests/agent/alerts -k snapshot

screens: setup
	$(BIN)/python docs/screens.py

reference: setup
	$(BIN)/python docs/reference.py

# The site generator has its own environment, so that `make test` doesn't install it.
$(DOCS_VENV)/.ready: docs/requirements.txt | setup
	@$(BIN)/uv venv --quiet --allow-existing --python $(BIN)/python $(DOCS_VENV)
	@$(BIN)/uv pip sync --quiet --python $(DOCS_VENV)/bin/python --require-hashes docs/requirements.txt
	@touch $@

docs: $(DOCS_VENV)/.ready
	NO_MKDOCS_2_WARNING=1 $(DOCS_VENV)/bin/mkdocs build
	@echo "To read and search the site: $(PYTHON) -m http.server --bind 127.0.0.1 --directory build/docs"

man: setup
	mkdir -p dist
	$(BIN)/python docs/man_page.py >dist/qd.1

# The man page is a separate file: `qd deploy` repacks the installed packages, so the wheel holds nothing outside them.
dist: man
	rm -f dist/*.whl dist/*.tar.gz
	$(BIN)/python -m hatchling build

distcheck: dist
	.ci/distcheck $(BIN)

clean:
	rm -rf $(VENV) $(NEWEST) $(DOCS_VENV) build/docs dist .pytest_cache .mypy_cache .ruff_cache .hypothesis .coverage .import_linter_cache
