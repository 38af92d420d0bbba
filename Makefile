# Two targets for a newcomer: `make demo` and `make test`. Both set up `.venv` first.
PYTHON ?= python3
VENV   := .venv
BIN    := $(VENV)/bin
DOCS_VENV := .venv-docs
# uv's list of Python builds, from which `make lock` takes those for hosts
PYTHONS := https://raw.githubusercontent.com/astral-sh/uv/main/crates/uv-python-managed/download-metadata.json
UV     := $(shell command -v uv 2>/dev/null)
# The tests keep their files in memory if there is room and TMPDIR is not set: on a disk each fsync waits for those of all other
# tests. All files together take 9 GB, so those of a test that passes are deleted at once. The others stay until the next run.
MEMORY := $(if $(TMPDIR),,$(shell findmnt -bnro AVAIL,OPTIONS /dev/shm 2>/dev/null | awk '$$1 > 6e9 && !/noexec/ {print "/dev/shm"; exit}'))
TEST_PYTHON := $(if $(MEMORY),TMPDIR=$(MEMORY)) $(BIN)/python
PYTEST_ARGS := -m pytest -o tmp_path_retention_count=1 -o tmp_path_retention_policy=failed
PYTEST := $(TEST_PYTHON) $(PYTEST_ARGS)
BY_FILE := --dist loadfile --no-loadscope-reorder
# TESTS=PATH narrows a run, and WORKERS=N sets the number of files that run at the same time. The tests of `make test` mostly
# compute, and the others mostly wait for agents.
FAST_TESTS := -m 'not soak and not slow' -n $(or $(WORKERS),3) $(BY_FILE) $(TESTS)
ALL_TESTS := -m 'not soak' -n $(or $(WORKERS),5) $(BY_FILE) $(TESTS)

# Setup compiles all modules, which uv doesn't do, and Python may write compiled files. Without them each start takes twice as long.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: demo test test-all release-check coverage format lint types contracts bench snapshots screens guide-output reference docs man dist image setup lock clean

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
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile --no-deps --require-hashes -r requirements.txt
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-deps --no-build-isolation -e .
endif
	@$(BIN)/python -m compileall -qq -j 0 $(VENV)/lib discovery agent tui demo_fleet.py || true
	@touch $@

lock: setup
	$(BIN)/uv pip compile --quiet --upgrade --universal --python-version 3.15 --generate-hashes --no-header \
	  --no-emit-index-url --no-emit-find-links --extra dev pyproject.toml -o requirements.txt
	$(BIN)/uv pip compile --quiet --upgrade --universal --python-version 3.15 --generate-hashes --no-header \
	  --no-emit-index-url --no-emit-find-links docs/requirements.in -o docs/requirements.txt
	UV_PYTHON_DOWNLOADS_JSON_URL=$${UV_PYTHON_DOWNLOADS_JSON_URL:-$(PYTHONS)} $(BIN)/python -m tui.deploy.bundle.python_builds >$(VENV)/pythons.json
	mv $(VENV)/pythons.json tui/deploy/bundle/pythons.json

demo: setup
	@$(BIN)/python demo_fleet.py

test: setup
	$(PYTEST) $(FAST_TESTS)

test-all: setup
	$(PYTEST) $(ALL_TESTS)

# The parts that haven't passed on this commit, or those that PART names. PART=list lists them.
release-check: setup
	$(BIN)/python -m tests.release_check $(PART)

# Prints the table even if a test failed, and exits with the status of the tests.
coverage: setup
	rm -rf .coverage
	$(TEST_PYTHON) -m coverage run $(PYTEST_ARGS) --timeout=1200 $(ALL_TESTS); status=$$?; \
	  $(BIN)/coverage combine -q && $(BIN)/coverage json -q -o - | $(BIN)/python -m tests.branch_coverage && exit $$status

format: setup
	$(BIN)/ruff format .

lint: setup
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .

types: setup
	$(BIN)/mypy

contracts: setup
	$(BIN)/lint-imports

bench: setup
	$(BIN)/python -m bench

snapshots: setup
	QD_UPDATE_SNAPSHOTS=1 $(PYTEST) tests/tui tests/agent/alerts -k snapshot

screens: setup
	$(BIN)/python docs/screens.py

guide-output: setup
	$(BIN)/python -m tests.hosts.guide_output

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

# The agent's container image. It needs no `.venv`. BASE=IMAGE replaces the base, and BUILD_FLAGS go to the engine.
ENGINE ?= $(if $(shell command -v docker),docker,podman)
IMAGE  ?= localhost/quarterdeck
image:
	@command -v $(firstword $(ENGINE)) >/dev/null || { echo "image: $(ENGINE) is missing; install Docker or Podman" >&2; exit 1; }
	$(ENGINE) build --file Containerfile --tag $(IMAGE) $(if $(BASE),--build-arg BASE=$(BASE)) $(BUILD_FLAGS) .

clean:
	rm -rf $(VENV) $(DOCS_VENV) build dist .pytest_cache .mypy_cache .ruff_cache .hypothesis .coverage .import_linter_cache
