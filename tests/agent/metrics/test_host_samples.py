"""Metrics of file systems and patches."""

from typing import Any

from agent.metrics.host_samples import host_samples
from agent.protocol.lists.disks import ListedDisk
from agent.protocol.lists.nodes import ListedNode
from agent.protocol.lists.patches import ListedPatches


def test_only_known_and_current_values_have_a_series() -> None:
    node: Any = {"id": "1", "mesh": "alpha", "name": "db", "host": "db", "kind": "compute"}
    disks = [
        ListedDisk(node_id="1", mount="/srv", fstype="ext4", state="full", used=0.97),
        ListedDisk(node_id="1", mount="/old", state="ok", used=0.1, ago_ms=90_000),
    ]
    patches = [ListedPatches(node_id="1", pending=4, packages=[], kept_back=[])]
    labels = ("alpha", "db", "db", "compute")
    assert {
        sample.name: sample.values for sample in host_samples([ListedNode.decode(node)], disks, patches)
    } == {
        "quarterdeck_filesystem_ok": {(*labels, "/srv", "ext4"): 0},
        "quarterdeck_filesystem_used_ratio": {(*labels, "/srv", "ext4"): 0.97},
        "quarterdeck_patches_pending": {labels: 4},
    }
