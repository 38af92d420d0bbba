"""Tests which units a patch may restart."""

import shutil

import pytest

from agent.patches import restart_rules
from agent.patches.restart_rules import is_never_restarted, needrestart_exceptions, restartable, serves_others
from tests.agent.programs.test_adoption import run_scenario
from tests.needs import needs

DEFAULTS = {
    "RefuseManualStop": False,
    "RefuseManualStart": False,
    "BoundBy": [],
    "ConsistsOf": [],
    "KillMode": "control-group",
}


def test_built_in_list_has_each_kind_of_the_manual_and_no_ordinary_service():
    never = (
        "quarterdeck dbus systemd-logind getty@tty1 user@1000 gdm3 NetworkManager systemd-networkd wg-quick@wg0 tailscaled "
        "firewalld nfs-server iscsid ceph-osd@1 corosync pve-cluster watchdog-mux docker containerd libvirtd lxcfs"
    )
    assert [name for name in never.split() if not is_never_restarted(f"{name}.service")] == []
    ordinary = "nginx ssh cron postgresql@16-main systemd-journald redis-server pveproxy vault"
    assert [name for name in ordinary.split() if is_never_restarted(f"{name}.service", ["vault"])] == [
        "vault"
    ]


def test_process_that_serves_a_mount_or_runs_guests_is_known_by_what_it_does():
    assert serves_others("backup", ["/dev/null", "/dev/fuse"]) and serves_others("conmon", [])
    assert not serves_others("nginx", ["/dev/null", "/var/log/nginx/access.log"])


@pytest.mark.skipif(not shutil.which("perl"), reason="needrestart's settings are Perl")
def test_exceptions_of_needrestart_count_and_settings_that_are_broken_spare_all(tmp_path, monkeypatch):
    monkeypatch.setattr(restart_rules, "NEEDRESTART_SETTINGS", settings := tmp_path / "needrestart.conf")
    programs = {f"{name}.service": f"/bin/{name}" for name in ("game", "web", "db", "old")}
    assert needrestart_exceptions(programs) == set()
    settings.write_text(
        "$nrconf{override_rc} = {qr(^game) => 0, qr(^web) => 1};\n"
        "$nrconf{blacklist} = [qr(^/bin/db$)]; $nrconf{blacklist_rc} = [qr(^old)];"
    )
    assert needrestart_exceptions(programs) == {"game.service", "db.service", "old.service"}
    settings.write_text("$nrconf{override_rc} = {")
    assert needrestart_exceptions(programs) == set(programs)


@needs("dbus-daemon")
def test_only_lasting_services_of_the_boot_are_restarted_and_none_that_takes_a_spared_one_along(
    socket_folder, monkeypatch
):
    units = {
        "web": {"RequiredBy": ["app.service"]},
        "app": {},
        "by-hand": {"UnitFileState": "disabled"},
        "once": {"Type": "oneshot"},
        "nightly": {"TriggeredBy": ["nightly.timer"]},
        "auditd": {"RefuseManualStop": True},
        "vault": {},
        "game": {},
        "greeter": {"Names": ["greeter.service", "display-manager.service"]},
        "docker": {},
        "below-docker": {"RequiredBy": ["docker.service"]},
        "ssh-with-old-login": {"KillMode": "process", "MainPID": 7},
    }

    async def scenario(there):
        for name, more in units.items():
            there.add(f"{name}.service", **DEFAULTS | more)
        stale = {f"{name}.service": [4242] for name in units}
        assert await restartable(stale, {"game.service"}, ["vault"]) == ["web.service", "app.service"]

    run_scenario(socket_folder, monkeypatch, scenario)
