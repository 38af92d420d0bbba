"""Tests when a host counts as up to date, and what its plan says and sends."""

import asyncio
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agent.system.install.systemd_unit import unit_text
from tests.tui.deploy.test_deploy import inspected, planned
from tui.deploy.bundle.python_archive import HostPython


def running(**changes: Any) -> Any:
    """Returns the plan for a host that is up to date, except for `changes` to its installation."""
    row = {"id": "1", "state": "alive"}
    host: Any = inspected("web", {"root": True}, version="1-a", row=row, configured=True, libraries="same")
    host.order = AsyncMock()
    plan = planned(host)
    host.installed["record"] = {"row": row, "unit": unit_text(plan.settings.arguments(), host.place)}
    host.installed |= {"blank": False, "trial": False, "bind": None, "metrics": None, **changes}
    return plan


@pytest.mark.parametrize("state", ["suspect", "leaving", "dead"])
def test_node_that_is_not_up_is_not_up_to_date(state: str) -> None:
    assert running().unchanged_row()
    assert running(row={"state": state}).unchanged_row() is None


@pytest.mark.parametrize(
    ("changes", "verb"), [({"damaged": "bin/qd"}, "repaired"), ({"version": "0-a", "row": None}, "upgraded")]
)
def test_only_the_same_version_is_repaired(changes: Any, verb: str) -> None:
    assert f"will be {verb}; gets Quarterdeck" in running(**changes).plan_text()


@pytest.mark.parametrize(
    ("before", "text"),
    [
        (
            {"number": "3.11.2", "bundled": False},
            "moves from the system's Python 3.11.2 to its own Python 3.15.3",
        ),
        ({"number": "3.13.9", "bundled": True}, "moves from its own Python 3.13.9 to its own Python 3.15.3"),
        ({"number": "3.15.1", "bundled": True}, ""),
        ({}, ""),
    ],
)
def test_plan_names_a_change_of_python(before: dict[str, object], text: str) -> None:
    plan = replace(running(), python=HostPython("3.15.3", "/p/bin/python3", True))
    plan.host.installed["record"] = {**plan.host.record, "python": before}
    assert plan.python_text() == text and text in plan.plan_text()


@pytest.mark.parametrize(
    ("changes", "reuses"), [({}, True), ({"libraries": "other"}, False), ({"damaged": "a.py"}, False)]
)
def test_libraries_are_uploaded_unless_equal_and_intact(changes: Any, reuses: bool) -> None:
    plan = running(**changes)
    asyncio.run(plan.put())
    call = plan.host.order.await_args
    archives = [plan.bundle.own_archive, plan.bundle.library_archive]
    assert call.args == ("put", archives[:1] if reuses else archives)
    assert call.kwargs["shared_libraries"] == ("same" if reuses else "")
    assert call.kwargs["programs"] == {"qd": "tui.cli", "quarterdeck": "tui.cli", "qd-agent": "agent.cli"}
    assert call.kwargs["python"] == {
        "path": "/usr/bin/python3",
        "version": [3, 15],
        "number": "3.15.2",
        "bundled": False,
    }


@pytest.mark.parametrize(
    ("former", "blank", "replaces"), [(["web"], True, True), (["web"], False, False), ([], True, False)]
)
def test_plan_of_a_new_node_names_its_kind_and_predecessor(former: Any, blank: bool, replaces: bool) -> None:
    plan = planned(inspected("web", {}, blank=blank))
    text = replace(plan, former=former, settings=replace(plan.settings, kind="gateway")).plan_text()
    assert "of kind gateway, as a service of user ops1" in text
    assert ("replaces the former web" in text) == replaces


def test_only_a_system_python_adds_a_warning() -> None:
    plan = running()
    plan.host.notes = lambda: ["note"]
    warning, note = plan.notes()
    assert "`qd deploy --python bundled web`" in warning
    assert replace(plan, python=HostPython("3.15.1", "/p/bin/python3", True)).notes() == [note]
