"""Tests that the reference pages match the tables in the code."""

from __future__ import annotations

import importlib.util
from pathlib import Path
from types import ModuleType

import pytest

from agent.spec.parser import TABLES

DOCS = Path(__file__).parents[1] / "docs"


@pytest.fixture(scope="module")
def reference() -> ModuleType:
    spec = importlib.util.spec_from_file_location("reference", DOCS / "reference.py")
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_reference_is_what_the_tables_say_today(reference: ModuleType) -> None:
    written = {name: (DOCS / "reference" / name).read_text(encoding="utf-8") for name in reference.PAGES}
    assert written == {name: reference.text_of(name) for name in reference.PAGES}, "run `make reference`"


def test_every_key_of_a_spec_has_a_description(reference: ModuleType) -> None:
    keys = {
        f"{name}.{key.name}": key for name, form in TABLES.items() for key in reference.keys_of_table(form)
    }
    assert {
        "daemon.start_timeout_s",
        "daemon.control.backpressure_on",
        "artifact.replicas",
        "alert.for",
    } <= set(keys)
    assert [name for name, key in keys.items() if not key.about] == [], (
        "say it below the field, in agent/spec/spec_file.py"
    )
    assert (keys["daemon.grace_s"].takes, keys["daemon.grace_s"].default) == ("number, 0 to 604800", "`30.0`")
