"""Tests of the advice of `qd doctor` about the Python of agents."""

from agent.protocol.lists.nodes import ListedNode
from agent.system.install.interpreter import AgentPython
from tui.deploy.bundle.python_builds import Build
from tui.deploy.bundle.python_check import is_deploy_target, python_problems

BUILDS = [Build((3, 15, patch), "x86_64", "glibc", "", None, {}) for patch in (7, 9)]


def test_doctor_names_hosts_that_need_another_python() -> None:
    versions = {"new": "3.15.9", "newer": "3.15.10", "other": "3.16.1", "odd": "3.x"}
    pythons = {host: AgentPython(version, "/p", True) for host, version in versions.items()}
    assert python_problems(pythons, BUILDS) == []
    own = AgentPython("3.15.9", "/p", False)
    systems, older = python_problems(pythons | {"old": AgentPython("3.15.8", "/p", True), "own": own}, BUILDS)
    assert systems.startswith("own: ") and "`qd deploy --python bundled own`" in systems
    assert older.startswith("old: ") and "`qd deploy old`" in older
    (text,) = python_problems({f"web-{number}": own for number in range(12)}, BUILDS)
    assert "web-9 and 2 more: " in text and "`qd deploy --python bundled HOST…`" in text


def test_this_machine_workstations_and_consoles_are_not_deployed_to() -> None:
    row = {"host": "web-1", "kind": "compute", "workstation": False}
    assert is_deploy_target(ListedNode.decode(row), "here")
    for other in ({"host": "here"}, {"host": None}, {"workstation": True}, {"kind": "console"}):
        assert not is_deploy_target(ListedNode.decode({**row, **other}), "here")


def test_newest_build_counts_in_any_order_and_ten_hosts_are_named() -> None:
    pythons = {f"web-{number}": AgentPython("3.15.8rc1", "/p", True) for number in range(10)}
    (text,) = python_problems(pythons, BUILDS[::-1])
    assert f"`qd deploy {' '.join(pythons)}`" in text


def test_outdated_system_python_gets_one_warning() -> None:
    assert len(python_problems({"web": AgentPython("3.15.1", "/p", False)}, BUILDS)) == 1
