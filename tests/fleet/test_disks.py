"""File systems, folders and figures of a host, through the commands and another node."""

import os
from pathlib import Path

import psutil
import pytest

from tests.fleet.harness import Fleet
from tests.waiting import wait_until


@pytest.mark.main_path
def test_node_reports_its_disks_folders_and_figures_as_far_as_its_max_role_allows(
    fleet: Fleet, tmp_path: Path
) -> None:
    (folder := tmp_path / "data" / "logs").mkdir(parents=True)
    (folder / "large").write_bytes(os.urandom(100_000))
    del fleet.env["QD_IGNORE_DISKS"]
    watched = fleet.agent("web").start()
    limited = fleet.agent("db", "--max-role", "observe", "--ignore-disks", "*").start()
    fleet.converged([watched, limited])

    rows = wait_until(lambda: fleet.qd_json("disks", "--via", "db"), "the file systems of both")
    (root,) = (row for row in rows if row["mount"] == "/")
    assert (root["node"], root["mount"], root["size_bytes"]) == ("web", "/", psutil.disk_usage("/").total)
    wait_until(lambda: fleet.rows(limited)["web"]["disk_mount"], "the other node has its figures")
    row = fleet.rows(limited)["web"]
    assert row["load"] >= 0 and 0 <= row["swap"] <= 1 and 0 <= row["disk"] <= 1

    (largest,) = fleet.qd_json("du", f"web:{folder.parent}", "--via", "db")
    assert (largest["node"], largest["path"]) == ("web", str(folder)) and largest["size_bytes"] >= 100_000
    missing, denied = fleet.qd("du", f"web:{folder}/none"), fleet.qd("du", f"db:{folder}", "--via", "db")
    assert missing.returncode == 1 and "No such file" in missing.stderr
    assert denied.returncode == 4 and "max_role" in denied.stderr and not denied.stdout
