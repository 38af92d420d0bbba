"""The nodes that the demo refuses to break. `tests/fleet/test_demo.py` breaks real ones."""

import os
from pathlib import Path

import msgspec
import psutil
import pytest

from agent.system.home import Home, RunEntry, write_private
from agent.views.fleet.node_row import node_rows
from discovery.errors import LocalError
from tui.console.guide import Selection
from tui.demo.faults import Faults
from tui.demo.network_cuts import CutFilter, Cuts


@pytest.mark.parametrize(
    ("node_ids", "reason"),
    [
        ([], "nothing is selected"),
        (["console"], "the console watches through"),
        (["exited"], "isn't running"),
        (["foreign"], "the demo didn't start"),
    ],
)
def test_fault_on_an_unsuitable_node_is_refused(tmp_path: Path, node_ids: list[str], reason: str) -> None:
    home = Home.open(tmp_path)
    started_at = psutil.Process().create_time()
    foreign = RunEntry(os.getpid(), started_at, "foreign", "", "foreign", "prod", "compute", "127.0.0.1:1")
    write_private(home.run_dirs[0] / "prod.foreign.json", msgspec.json.encode(foreign))
    faults = Faults(home, CutFilter(home, "ops"))
    nodes = node_rows(msgspec.to_builtins([{"id": node_id} for node_id in node_ids]))
    for cause in (faults.cut_nodes, faults.freeze):
        with pytest.raises(LocalError, match=reason):
            cause(Selection(nodes, "console"))
    assert faults.describe() == ""
    assert Cuts.read(home) == Cuts()


def test_cut_mesh_stays_connected_within_except_for_its_cut_node() -> None:
    cuts = Cuts(frozenset({"edge-3"}), frozenset({"edge"}))
    assert cuts.partition_of("edge", "edge-1") == cuts.partition_of("edge", "edge-2")
    assert cuts.partition_of("prod", "web-1") == cuts.partition_of("ops", "laptop")
    assert cuts.partition_of("edge", "edge-1") != cuts.partition_of("prod", "web-1")
    assert cuts.partition_of("edge", "edge-1") != cuts.partition_of("edge", "edge-3")
