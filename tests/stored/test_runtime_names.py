"""Pins the calls of the daemon runtime that 0.5.0 lacked, and that are therefore missing from its recorded surface.

All but `probe_counts` were in 0.1.0 or 0.2.0.
"""

import inspect
import pkgutil

import pytest

pytestmark = pytest.mark.main_path

PARAMETERS = {
    "engine_runtime:EngineRuntime.register_daemon": ["self", "daemon"],
    "engine_runtime:EngineRuntime.probe_counts": ["self"],
    "loop:MeshLoop.probe_counts": ["self"],
    "loop:MeshLoop.publish_timeout": ["self", "event", "timeout_s"],
    "loop:MeshLoop.try_publish": ["self", "event"],
    "loop:MeshLoop.remove_probe": ["self", "name"],
    "registered_daemons:DaemonHandle.started": ["self", "grace_ms"],
    "registered_daemons:DaemonHandle.exited": ["self", "reason"],
    "registered_daemons:DaemonHandle.crashed": ["self", "reason"],
    "registered_daemons:DaemonHandle.tell": ["self", "control"],
    "registered_daemons:DaemonHandle.close": ["self"],
}


@pytest.mark.parametrize(("path", "expected"), PARAMETERS.items(), ids=list(PARAMETERS))
def test_runtime_call_keeps_its_name_and_parameters(path: str, expected: list[str]) -> None:
    function = pkgutil.resolve_name(f"agent.programs.{path}")
    parameters = list(inspect.signature(function).parameters)
    assert parameters[: len(expected)] == expected
