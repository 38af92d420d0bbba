"""Fixtures that replace the host for `agent.patches`."""

import contextlib
import os
from unittest.mock import AsyncMock

import pytest

from agent.host.services.systemd import unit_details
from agent.patches import apt, dnf, package_state, reboot_need, replaced_code, restart_forecast, restart_rules
from tests.agent.patches.fakes import RUNNING_KERNEL, FakeProc, FakePrograms, FakeUnits


@pytest.fixture
def programs(monkeypatch):
    """Replaces every program that the package runs, and pretends to be root on Debian."""
    fake = FakePrograms()
    for module in (apt, dnf, reboot_need, restart_forecast, restart_rules):
        monkeypatch.setattr(module, "run", fake.run)
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr(
        "os.uname", lambda: os.uname_result(("Linux", "web-1", RUNNING_KERNEL, "#1", "x86_64"))
    )
    monkeypatch.setattr("platform.freedesktop_os_release", lambda: {"ID": "debian"})
    return fake


@pytest.fixture
def apt_host(programs, tmp_path, monkeypatch):
    """An apt with two fetched sources, a security fix for libssl, and an ordinary upgrade for web."""
    lists = tmp_path / "lists"
    lists.mkdir()
    targets = updated = ""
    for suite in ("stable", "stable-security"):
        (lists / f"{suite}_main_Packages").touch()
        targets += f"http://deb.test {suite} main/Packages {lists}/{suite}_main_Packages\n"
        updated += f"Hit:1 http://deb.test {suite} InRelease\n"
    monkeypatch.setattr(apt, "PINS", (tmp_path / "preferences", tmp_path / "preferences.d"))
    monkeypatch.setattr("shutil.which", lambda name: name == "apt-get")
    fix = "Inst libssl [1] (2 Debian-Security:12/stable-security [amd64])\n"
    programs.on("apt-get indextargets --no-release-info", targets)
    programs.on("apt-get update", updated)
    programs.on("apt-get --simulate dist-upgrade", f"Inst web [1] (2 Debian:12/stable [amd64])\n{fix}")
    programs.on("apt-get --simulate install", fix)
    programs.on("apt-cache policy")
    programs.on("apt-get -y")
    return programs


@pytest.fixture
def dnf_host(programs, tmp_path, monkeypatch):
    """The same host with dnf. Of its two repositories, only `base` marks security fixes."""
    for name, index in (("base", '<data type="updateinfo">'), ("extra-el9", "")):
        folder = tmp_path / f"{name}-0a1b/repodata"
        folder.mkdir(parents=True)
        (folder / "repomd.xml").write_text(index)
        (folder / "primary.xml").touch()
        os.utime(folder / "primary.xml", (5, 5))
    monkeypatch.setattr(package_state, "DNF_CACHES", (str(tmp_path),))
    monkeypatch.setattr("shutil.which", lambda name: name == "dnf")
    fix = "Upgrading:\n libssl x86_64 2-1 base 1 k\n"
    programs.on("dnf --cacheonly repolist", "repo id  repo name\nbase  Base\nextra-el9  Extra\n")
    programs.on("dnf --cacheonly check-update", "web.x86_64 0:2-1 extra-el9\nlibssl.x86_64 2-1 base\n", 100)
    programs.on("dnf --cacheonly check-update --security", "libssl.x86_64 2-1 base\n", 100)
    programs.on("dnf --assumeno", f"{fix} web x86_64 2-1 extra-el9 1 k\n\nTransaction Summary\n", 1)
    programs.on("dnf --assumeno --security", f"{fix}\nTransaction Summary\n", 1)
    programs.on("rpm -qa", "warning: stale lock\nweb.x86_64 1 0:1-1\nlibssl.x86_64 1 1-1\n")
    programs.on("dnf -y")
    return programs


@pytest.fixture
def units(tmp_path, monkeypatch):
    """Replaces systemd, on a host without needrestart."""
    fake = FakeUnits()
    monkeypatch.setattr(
        restart_rules, "find_bus", AsyncMock(side_effect=lambda own: None if own else "system")
    )
    monkeypatch.setattr(restart_rules, "open_systemd", lambda bus: contextlib.nullcontext(fake))
    monkeypatch.setattr(restart_rules, "NEEDRESTART_SETTINGS", tmp_path / "needrestart.conf")
    monkeypatch.setattr(unit_details, "UNIT_LINKS", tmp_path)
    monkeypatch.setattr(unit_details, "RUNTIME_FOLDER", tmp_path)
    return fake


@pytest.fixture
def proc(programs, units, tmp_path, monkeypatch):
    fake = FakeProc(tmp_path / "proc", units)
    monkeypatch.setattr(replaced_code, "PROC", fake.root)
    return fake
