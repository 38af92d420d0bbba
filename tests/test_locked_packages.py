"""Tests that `make setup` installs exactly the locked packages, and that importing our modules prints nothing."""

import importlib.metadata
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
LOCK = (ROOT / "requirements-dev.txt").read_text(encoding="utf-8")


@pytest.mark.parametrize("file", ["requirements.txt", "requirements-dev.txt", "docs/requirements.txt"])
def test_locked_packages_have_one_version_and_a_hash_and_name_no_index(file: str) -> None:
    lock = (ROOT / file).read_text(encoding="utf-8")
    blocks = re.findall(r"^[A-Za-z].*(?:\n .*)*", lock, re.MULTILINE)
    assert blocks
    assert [block for block in blocks if not re.match(r"[\w.-]+==[\w.]+ .*\\\n +--hash=sha256:", block)] == []
    assert "://" not in lock and "--index" not in lock and "--find-links" not in lock


def test_locked_versions_are_within_the_projects_bounds() -> None:
    locked = {
        canonicalize_name(name): version
        for name, version in re.findall(r"^([\w.-]+)==([\w.]+)", LOCK, re.MULTILINE)
    }
    wanted = [Requirement(text) for text in PROJECT["dependencies"] + PROJECT["optional-dependencies"]["dev"]]
    wanted = [
        each for each in wanted if each.marker is None or each.marker.evaluate({"sys_platform": "linux"})
    ]
    assert [
        str(each) for each in wanted if locked.get(canonicalize_name(each.name), "") not in each.specifier
    ] == []


def test_lock_names_every_needed_package() -> None:
    """If a package is required with an extra, pip before 23.3 looks for a newer release. That release has no hash in
    the lock, so setup would fail on the day when it appears."""
    locked = {canonicalize_name(name) for name in re.findall(r"^([\w.-]+)==", LOCK, re.MULTILINE)}
    needed = {
        canonicalize_name(requirement.name)
        for found in importlib.metadata.distributions()
        if canonicalize_name(found.metadata["Name"]) in locked
        for requirement in map(Requirement, found.requires or [])
        if requirement.marker is None or requirement.marker.evaluate({"extra": ""})
    }
    assert needed - locked == set()
    setup = re.findall(r"^.*-m pip install .*$", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert setup and all("--no-deps" in line for line in setup)


def test_demo_gets_the_same_versions_but_no_development_tools() -> None:
    pin = re.compile(r"^([\w.-]+)==([\w.]+)", re.MULTILINE)
    demo = set(pin.findall((ROOT / "requirements.txt").read_text(encoding="utf-8")))
    assert demo < set(pin.findall(LOCK))
    names = {name for name, _ in demo}
    assert names >= {Requirement(text).name for text in PROJECT["dependencies"]}
    assert names.isdisjoint({"mypy", "pillow", "pytest", "ruff", "uv"})


def test_every_dependency_of_users_is_bounded_above() -> None:
    extras = PROJECT["optional-dependencies"]
    of_users = [
        *PROJECT["dependencies"],
        *(text for name in extras if name != "dev" for text in extras[name]),
    ]
    open_ended = [
        text
        for text in of_users
        if not any(each.operator in ("<", "==") for each in Requirement(text).specifier)
    ]
    assert open_ended == []


@pytest.mark.slow
@pytest.mark.parametrize("module", ["tui.cli", "tui.console.app", "agent.node.node", "tui.keys.signers"])
def test_deprecations_in_libraries_print_nothing(module: str) -> None:
    """asyncssh imports DSA, and for that cryptography prints ten lines of deprecation warnings on stderr."""
    words = [sys.executable, "-W", "default", "-c", f"import {module}, discovery.links"]
    done = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
