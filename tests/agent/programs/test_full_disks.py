"""Folders that a daemon probably writes to."""

from pathlib import Path

from agent.programs.full_disks import used_folders
from agent.spec.spec_file import DaemonSpec


def test_used_folders_are_those_of_cwd_command_and_env(tmp_path: Path) -> None:
    for name in ("work", "data", "cache"):
        (tmp_path / name).mkdir()
    spec = DaemonSpec(
        name="db",
        command=["db", "serve", f"--data={tmp_path}/data/not/yet/made", "relative/path"],
        env={"CACHE": f"{tmp_path}/cache", "LEVEL": "3"},
        cwd=f"{tmp_path}/work",
    )
    assert used_folders(spec) == [tmp_path / "work", tmp_path / "data", tmp_path / "cache"]
    assert used_folders(DaemonSpec(name="unit", unit="db.service")) == []


def test_script_that_begins_like_a_path_counts_as_the_folder_above_it(tmp_path: Path) -> None:
    script = f"{tmp_path}/run {'--verbose ' * 1000}"
    assert used_folders(DaemonSpec(name="db", command=["sh", "-c", script])) == [tmp_path]
