from __future__ import annotations

from pathlib import Path

import pytest

from agent.host import disk_usage
from agent.host.disk_usage import on_local_disks
from agent.process.system.mounts import Mount


def test_paths_on_network_disks_are_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the list of mounts is replaced: a dead network mount can't be had in a test."""
    mounts = [("/", "ext4"), ("/srv/share", "nfs4"), ("/srv/share/disk", "xfs"), ("/home", "autofs")]
    listed = [Mount(place, kind, "") for place, kind in mounts]
    monkeypatch.setattr(disk_usage, "read_mounts", lambda: listed)
    paths = [
        Path(path) for path in ("/srv/share/a/b", "/srv/share/disk/a", "/srv/shared", "/home/ops/x", "/")
    ]
    assert on_local_disks(paths) == [Path("/srv/share/disk/a"), Path("/srv/shared"), Path("/")]
