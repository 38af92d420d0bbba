# Two targets for a newcomer: `make demo` and `make test`. Both set up `.venv` first.
# uv fetches the Python of .python-version if necessary. Without uv, it has to be installed. PYTHON=PATH selects another one.
NEEDED := $(file <.python-version)
IS_RECENT := -c 'import sys; sys.exit(sys.version_info < tuple(map(int, "$(NEEDED)".split("."))))' 2>/dev/null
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

.PHONY: demo test test-all release-check coverage format lint types contracts bench snapshots screens guide-output reference docs man dist image setup setup-demo lock clean

setup: $(VENV)/.ready
setup-demo: $(VENV)/.demo-ready

ifneq ($(UV),)
CREATE_VENV = $(UV) venv --quiet --clear --python $(or $(PYTHON),$(NEEDED)) $(VENV)
INSTALL := $(UV) pip install --quiet --python $(BIN)/python --no-deps
else
FOUND = $(shell for each in $(or $(PYTHON),python$(NEEDED) python3); do $$each $(IS_RECENT) && echo $$each && break; done)
NO_PYTHON := Quarterdeck needs Python $(NEEDED); install it, or install uv (https://docs.astral.sh/uv/), which fetches it
CREATE_VENV = $(or $(FOUND),$(error $(NO_PYTHON))) -m venv --clear $(VENV)
INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile --no-deps
endif
COMPILE := $(BIN)/python -m compileall -qq -j 0

$(VENV)/.created: .python-version
	@$(BIN)/python $(IS_RECENT) || $(CREATE_VENV)
	@touch $@

# The requirements files have the exact versions and hashes; `make lock` updates them.
$(VENV)/.demo-ready: $(VENV)/.created pyproject.toml requirements.txt Makefile
	@echo "setting up $(VENV)" >&2
	@$(INSTALL) --require-hashes -r requirements.txt
	@$(INSTALL) --no-build-isolation -e .
	@$(COMPILE) $(VENV)/lib discovery agent tui || true
	@touch $@

$(VENV)/.ready: $(VENV)/.demo-ready requirements-dev.txt
	@$(INSTALL) --require-hashes -r requirements-dev.txt
	@$(COMPILE) -x /mypy $(VENV)/lib || true
	@touch $@

LOCK := $(BIN)/uv pip compile --quiet --upgrade --universal --python-version $(NEEDED) --generate-hashes --no-header \
  --no-emit-index-url --no-emit-find-links
lock: setup
	$(LOCK) --group build --extra dev pyproject.toml -o requirements-dev.txt
	$(LOCK) --group build --constraint requirements-dev.txt --no-annotate pyproject.toml -o requirements.txt
	$(LOCK) docs/requirements.in -o docs/requirements.txt
	UV_PYTHON_DOWNLOADS_JSON_URL=$${UV_PYTHON_DOWNLOADS_JSON_URL:-$(PYTHONS)} $(BIN)/python -m tui.deploy.bundle.python_builds >$(VENV)/pythons.json
	mv $(VENV)/pythons.json tui/deploy/bundle/pythons.json

demo: setup-demo
	@$(BIN)/python demo_fleet.py

test: setup
	$(PYTEST) $(FAST_TESTS)

test-all: setup
	$(PYTEST) $(ALL_TESTS)

# The four parts that a release needs, or those that PART names. PART=rotation runs the others, and PART=list lists all.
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
	@echo "To read and search the site: python3 -m http.server --bind 127.0.0.1 --directory build/docs"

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
