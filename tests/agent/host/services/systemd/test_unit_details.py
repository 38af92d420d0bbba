"""Conditions that keep a unit from being started, and units that start it again."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from agent.host.services.systemd.systemd_services import SystemdServices
from agent.host.services.systemd.unit_details import condition_text
from discovery.errors import Refused
from tests.agent.host.services.fake_systemd import FakeSystemd
from tests.agent.programs.test_adoption import run_scenario
from tests.needs import needs

PATH = ["ConditionPathExists", False, False, "/etc/web.conf", -1]


@pytest.mark.parametrize(
    ("conditions", "text"),
    [
        ([PATH], "ConditionPathExists=/etc/web.conf"),
        ([["ConditionVirtualization", False, True, "container", -1]], "ConditionVirtualization=!container"),
        ([["ConditionUser", False, False, "root", 1], PATH], "ConditionPathExists=/etc/web.conf"),
        ([["ConditionHost", True, False, "a", -1], PATH], "ConditionPathExists=/etc/web.conf"),
        (
            [["ConditionHost", True, False, "a", -1], ["ConditionHost", True, False, "b", -1]],
            "ConditionHost=|a and ConditionHost=|b",
        ),
    ],
)
def test_unmet_conditions_are_named_as_in_the_unit_file(conditions: list[Any], text: str) -> None:
    assert condition_text(conditions) == text


@pytest.mark.real_time
@needs("dbus-daemon")
def test_start_names_the_condition_and_stop_names_what_starts_it_again(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        units = SystemdServices(dict)
        there.add("web.service", "inactive", ConditionResult=False, Conditions=[PATH])
        with pytest.raises(Refused, match=r"web.service did not start: .*=/etc/web.conf is not met on n1"):
            await units.control("start", "web.service", None, "n1")
        command = ["/bin/test", ["/bin/test", "-e", "/data"], False, 0, 0, 0, 0, 7, 1, 1]
        there.add(
            "data.service",
            "inactive",
            ConditionResult=False,
            ExecCondition=[command],
            Result="exec-condition",
        )
        with pytest.raises(Refused, match=r"ExecCondition=/bin/test -e /data is not met on n1"):
            await units.control("start", "data.service", None, "n1")
        there.add("echo.service", TriggeredBy=["echo.socket", "echo.timer"])
        there.add("echo.socket")
        there.add("echo.timer", "inactive")
        result, state, reason = await units.control("stop", "echo.service", None, "n1")
        assert (result, state) == ("done", "stopped")
        assert reason == (
            "echo.service is stopped, but echo.socket starts it again at the next connection; "
            "`qd run n1 -- systemctl stop echo.socket echo.service` stops both"
        )

    run_scenario(socket_folder, monkeypatch, scenario)


@pytest.mark.real_time
@needs("dbus-daemon")
def test_unit_without_install_section_starts_with_the_host_only_if_what_wants_it_does(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    units: dict[str, tuple[str, list[str], bool]] = {
        "user@1000": ("static", ["session-4.scope"], False),
        "user-runtime-dir@1000": ("static", ["user@1000.service"], False),
        "sshd@3-10.0.0.1:22": ("static", [], False),
        "run-u7": ("transient", [], False),
        "by-hand": ("disabled", [], False),
        "helper": ("static", ["run-u7.service", "by-hand.service"], False),
        "hen": ("static", ["egg.service"], False),
        "egg": ("static", ["hen.service"], False),
        "nfs": ("enabled", [], True),
        "for-absent-firewall": ("enabled", [], False),
        "for-nfs": ("enabled", ["nfs.service"], True),
        "mountd": ("static", ["session-4.scope", "nfs.service"], True),
        "idmapd": ("static", ["mountd.service"], True),
        "ifup@eth0": ("static", ["sys-subsystem-net-devices-eth0.device"], True),
        "postgresql": ("enabled", ["multi-user.target"], True),
        "postgresql@15-main": ("enabled-runtime", ["postgresql.service"], True),
        "for-cluster": ("static", ["postgresql@15-main.service"], True),
        "postfix": ("disabled", [], False),
        "postfix@-": ("enabled-runtime", ["postfix.service"], False),
        "ceph-osd@3": ("enabled-runtime", ["ceph-osd.target"], True),
        "until-reboot": ("enabled-runtime", ["multi-user.target"], False),
        "for-until-reboot": ("static", ["until-reboot.service"], False),
        "quadlet": ("generated", ["default.target"], True),
        "worker@1": ("disabled", ["nfs.service"], True),
        "masked": ("masked", ["nfs.service"], False),
        "for-manual-target": ("static", ["manual.target"], False),
        "for-default-target": ("static", ["kiosk.target"], True),
    }

    monkeypatch.setattr("agent.host.services.systemd.unit_details.UNIT_LINKS", socket_folder)
    monkeypatch.setattr("agent.host.services.systemd.unit_details.RUNTIME_FOLDER", socket_folder)
    for link in (
        "generator/postgresql.service.wants/postgresql@15-main.service",
        "generator/postfix.service.wants/postfix@-.service",
        "system/multi-user.target.wants/until-reboot.service",
        "firewalld.service.wants/for-absent-firewall.service",
        "nfs.service.requires/for-nfs.service",
    ):
        (socket_folder / link).parent.mkdir(parents=True)
        (socket_folder / link).touch()

    async def check(there: FakeSystemd) -> None:
        there.add("ceph-osd.target")
        there.add("manual.target", UnitFileState="static")
        there.add("kiosk.target", UnitFileState="static", Names=["kiosk.target", "default.target"])
        for name, (state, wanted_by, _) in units.items():
            there.add(f"{name}.service", UnitFileState=state, WantedBy=wanted_by)
        rows, *_ = await SystemdServices(dict).rows(True)
        assert {row.name: row.enabled for row in rows} == {
            f"{name}.service": starts for name, (_, _, starts) in units.items()
        }

    run_scenario(socket_folder, monkeypatch, check)


def test_missing_bus_of_a_user_is_noted_with_its_package(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", f"unix:path={tmp_path}/none")

    def notes() -> str:
        return " ".join(asyncio.run(SystemdServices(dict).rows(False)).lines())

    assert "dbus-user-session" not in notes()  # this user has no service manager at all
    (tmp_path / "systemd").mkdir()
    assert "install the package dbus-user-session" in notes()
