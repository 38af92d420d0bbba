"""Tests of finding the code of this process and other copies on this host."""

import asyncio
import sys
from pathlib import Path

import pytest

import agent
from agent.system.install.installation import running_code


def copy_in(folder: Path) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    for package in ("agent", "discovery"):
        (folder / package).symlink_to(Path(agent.__file__).parents[1] / package)
    return folder


def test_other_copies_are_found_on_pythons_path_and_behind_the_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.system.install.installation.CODE", str(tmp_path / "opt"))
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    own = str(Path(agent.__file__).resolve().parents[1])
    assert (asyncio.run(running_code()).folder, asyncio.run(running_code()).others) == (own, [])

    shadowed = copy_in(tmp_path / "checkout")
    deployed = copy_in(tmp_path / "opt/versions/1/lib/python3.11/site-packages")
    (tmp_path / "opt/current").symlink_to("versions/1")
    editable = copy_in(tmp_path / "source")
    environment = tmp_path / "venv"
    (environment / "lib/python3.12/site-packages").mkdir(parents=True)
    (environment / "lib/python3.12/site-packages/x.pth").write_text(f"import os\n{editable}\n")
    for folder in ("venv/bin", "bin"):
        (tmp_path / folder).mkdir()
    (environment / "bin/qd").touch(mode=0o755)
    (tmp_path / "bin/qd").symlink_to(environment / "bin/qd")
    monkeypatch.setattr(sys, "path", [*sys.path, str(shadowed)])
    assert asyncio.run(running_code()).others == [str(shadowed), str(deployed), str(editable)]
