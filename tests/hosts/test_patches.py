"""Patches real hosts with apt and dnf, while somebody is logged in to each and a web service has to answer all the time."""

import time
from collections.abc import Iterator

import pytest

from tests.hosts.operator_machine import Operator
from tests.hosts.patch_lab import UNIT, WINDOW, Lab, check_window, patch_lab, shop, versions
from tests.hosts.repositories import DnfRepository
from tests.hosts.visitor import WEB_SPEC
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]

NAMES = ("web-1", "web-2", "web-3")
HOLD_LOCK = "import fcntl, signal; fcntl.lockf(f := open('/var/lib/dpkg/lock-frontend', 'w'), fcntl.LOCK_EX); signal.pause()"


@pytest.fixture(scope="module")
def lab(operator: Operator) -> Iterator[Lab]:
    with patch_lab(operator, NAMES) as made:
        yield made


def test_pending_upgrades_are_unknown_until_the_lists_are_fetched(lab: Lab) -> None:
    row = lab.patches("web-1")["web-1"]
    assert (row["manager"], row["pending"], row["reboot_needed"]) == ("apt", None, False)
    assert "--refresh" in row["reason"]
    for row in lab.patches("--refresh").values():
        assert (row["pending"], row["security"], row["kept_back"]) == (3, 1, ["held"])
        assert row["packages"][0] == {"name": "libssl", "from": "1", "to": "2", "security": True}
        assert row["lists_age_ms"] < 600_000
    wait_until(
        lambda: [row["security_patches"] for row in lab.operator.ask("nodes")] == [1] * 3, "counts", 60
    )


def test_security_fixes_are_installed_once_the_lock_is_free(lab: Lab) -> None:
    host = lab.hosts[0]
    host.output(f'systemd-run -u holder python3 -c "{HOLD_LOCK}"')
    lab.operator.begin("patch", "web-1", "--security", "--settle", "0")
    wait_until(lambda: "waiting for python3" in str(lab.last_job()), "the job says for whom it waits", 60)
    host.output("systemctl stop holder")
    wait_until(lambda: lab.last_job()["state"] == "done", "the job is done", 120)
    assert versions(host, "libssl", "shop") == "21"


def test_window_patches_and_reboots_all_hosts_without_a_request_that_fails(lab: Lab) -> None:
    check_window(lab)


def test_upgrade_that_would_remove_a_package_fails_before_the_drain(lab: Lab) -> None:
    lab.repositories[2].add("libssl", "3", fields="Conflicts: kernel\n")
    lab.repositories[2].publish()
    first, second = lab.operator.ask("patch", "web-2", "web-3")
    assert (first["result"], first["drained"], first["reason"]) == (
        "done",
        False,
        "nothing is pending; kept back: held",
    )
    assert (second["status"], second["drained"]) == (1, False) and "would remove kernel" in second["reason"]
    assert "because it would remove kernel\n" in lab.operator.output("qd patch web-3 --dry-run")


def test_units_with_a_replaced_library_are_restarted_or_named(lab: Lab) -> None:
    host, repository, operator = lab.hosts[0], lab.repositories[0], lab.operator
    host.output("cp /usr/bin/sleep /usr/bin/old-tool")
    for name in ("site", "lxcfs", "by-hand"):
        host.write(f"etc/systemd/system/{name}.service", UNIT.format("/usr/bin/old-tool infinity"))
    host.output("systemctl enable --now site lxcfs; systemctl start by-hand; apt-mark auto libssl")
    script = "#!/bin/sh\ncp /usr/bin/sleep /usr/bin/new-tool; mv /usr/bin/new-tool /usr/bin/old-tool\n"
    repository.add("libssl", "3", {"DEBIAN/postinst": script}, security=True)
    repository.publish()
    operator.output("qd patch web-1 --security --reboot never --settle 0")
    assert lab.patches("web-1")["web-1"]["restart_needed"] == [
        "by-hand.service",
        "lxcfs.service",
        "site.service",
    ]
    assert host.output("apt-mark showauto libssl") == "libssl\n"
    assert "web-1: would restart site.service\n" in operator.output("qd patch web-1 --dry-run")
    left = "still to restart: by-hand.service, lxcfs.service"
    (row,) = operator.ask("patch", "web-1", "--settle", "1s")
    assert row["drained"] and row["reason"].startswith(f"{left}; restarted: site.service")
    (row,) = operator.ask("patch", "web-1")
    assert not row["drained"] and row["reason"].startswith(f"nothing is pending; {left}")
    host.output("systemctl stop by-hand lxcfs")
    assert lab.patches("web-1")["web-1"]["restart_needed"] == []


def test_source_that_fails_is_named_until_it_is_fetched_and_stops_no_other(lab: Lab) -> None:
    host, repository = lab.hosts[0], lab.repositories[0]
    repository.add("libssl", "4", security=True)
    repository.publish()
    lab.patches("web-1", "--refresh")
    repository.add("shop", "3", shop("3"))
    repository.publish()
    host.output("cd /srv/apt; for part in dists pool; do mv $part/stable-security $part.away; done")
    (row,) = lab.operator.ask("patch", "web-1", "--settle", "0")
    assert versions(host, "shop", "libssl") == "33" and "stable-security was not fetched" in row["reason"]
    host.ssh("apt-get update")
    assert "stable-security was not fetched" in lab.patches("web-1")["web-1"]["reason"]
    subjects = {row["subject"]: row["lost"] for row in lab.operator.ask("unwatched")}
    assert subjects["copy:/srv/apt stable-security"] is False
    host.output(
        "cd /srv/apt; for part in dists pool; do mv $part.away $part/stable-security; done; apt-get update"
    )
    assert lab.patches("web-1")["web-1"]["reason"] is None


def test_security_fix_that_is_pinned_or_lacks_a_dependency_is_named(lab: Lab) -> None:
    host, repository = lab.hosts[0], lab.repositories[0]
    for name, fields in (("pinned", ""), ("needy", "Depends: absent\n")):
        repository.add(name, "1", installed=True)
        repository.add(name, "2", fields=fields, security=True)
    repository.publish()
    host.write("etc/apt/preferences.d/pin", "Package: pinned\nPin: version 1\nPin-Priority: 1001\n")
    (row,) = lab.operator.ask("patch", "web-1", "--security", "--settle", "0")
    assert "security fixes kept back: needy, pinned" in row["reason"]
    assert lab.patches("web-1")["web-1"]["kept_fixes"] == ["needy", "pinned"]


def test_old_kernels_go_around_a_new_one_but_none_that_is_held_or_manual(lab: Lab) -> None:
    host, repository = lab.hosts[1], lab.repositories[1]
    images = [f"linux-image-6.1.0-{number}-amd64" for number in range(1, 7)]
    for number, name in enumerate(images, 1):
        repository.add(name, str(number), installed=name != images[-1])
    repository.add("linux-image-amd64", "5", fields=f"Depends: {images[4]}\n", installed=True)
    repository.add("linux-image-amd64", "6", fields=f"Depends: {images[5]}\n")
    repository.publish()
    host.output(f"apt-mark auto {images[0]} {' '.join(images[2:5])}; apt-mark hold {images[2]}")
    assert "not classified" in lab.patches("web-2", "--refresh")["web-2"]["reason"]
    assert f"would remove the old kernel packages {images[0]}" in lab.operator.output(
        "qd patch web-2 --dry-run"
    )
    (row,) = lab.operator.ask("patch", "web-2", "--settle", "0")
    assert f"removed: {images[0]}" in row["reason"] and images[3] in row["reason"]
    kept = host.output("dpkg-query -Wf '${Package} ' 'linux-image-6*'").split()
    assert kept == [images[1], images[2], images[4], images[5]]


def test_host_that_still_downloads_stops_at_a_cancel(lab: Lab) -> None:
    host, repository = lab.hosts[1], lab.repositories[1]
    repository.add("shop", "3", shop("3"))
    repository.publish()
    host.write("etc/apt/apt.conf.d/slow", 'APT::Update::Pre-Invoke {"touch /run/fetching; sleep 600";};\n')
    lab.operator.begin("patch", "web-2")
    wait_until(lambda: host.ssh("test -e /run/fetching").returncode == 0, "the host fetches", 60)
    lab.operator.output(f"qd jobs cancel {lab.last_job()['id']}")
    (turn,) = wait_until(
        lambda: (hosts := lab.last_job()["hosts"])[0]["result"] and hosts, "the host stops", 60
    )
    assert (turn["drained"], turn["reason"]) == (False, "not started: the job was cancelled")
    host.output("rm /etc/apt/apt.conf.d/slow")


def test_window_leaves_out_a_host_without_a_manager_and_reports_one_without_a_source(lab: Lab) -> None:
    lab.hosts[0].output("mv /usr/bin/apt-get /usr/bin/apt-get.away")
    lab.hosts[1].output("mv /srv/apt /srv/apt.away")
    window = WINDOW.format(at=time.gmtime(time.time() + 8)).replace("kind=compute", "node=web-1,web-2")
    lab.operator.apply(WEB_SPEC + window)
    _, report = wait_until(lambda: len(got := lab.messages("patch report")) == 2 and got, "the report", 120)
    assert "Not fetched: copy:/srv/apt stable" in report and "web-1 (no known package manager)" in report
    assert (lab.last_job()["state"], lab.last_job()["failed"]) == ("done", 0)
    lab.hosts[0].output("mv /usr/bin/apt-get.away /usr/bin/apt-get")


def test_dnf_upgrades_keeps_edited_files_and_removes_nothing(lab: Lab) -> None:
    host = lab.hosts[2]
    repository = DnfRepository(host)
    for name in ("shop", "libssl"):
        repository.add(name, "1", {f"etc/{name}.ini": "1"}, installed=True)
    repository.add("shop", "2", {"etc/shop.ini": "2"}, fields="Requires: extra\n")
    repository.add("extra", "1")
    repository.add("libssl", "2", security=True)
    repository.publish()
    host.output("echo mine >/etc/shop.ini")
    row = lab.patches("web-3", "--refresh")["web-3"]
    assert (row["manager"], row["pending"], row["security"]) == ("dnf", 2, 1)
    assert row["packages"][0] == {"name": "libssl", "from": "1-1", "to": "2-1", "security": True}
    host.write(
        "etc/yum.repos.d/gone.repo",
        "[gone]\nname=gone\nbaseurl=file:///srv/gone\ngpgcheck=0\nskip_if_unavailable=1\n",
    )
    row = lab.patches("web-3", "--refresh")["web-3"]
    assert (row["pending"], row["security"]) == (2, 1) and row["reason"].startswith("gone was not fetched")
    lab.operator.output("qd patch web-3 --security --settle 0")
    assert host.output("rpm -q --qf '%{VERSION}' libssl shop") == "21"
    lab.operator.output("qd patch web-3 --settle 0")
    assert host.output("rpm -q --qf '%{VERSION}' shop extra; cat /etc/shop.ini") == "21mine\n"
    repository.add("shop", "3", fields="Conflicts: libssl\n")
    repository.publish()
    assert lab.patches("web-3", "--refresh")["web-3"]["would_remove"] == ["libssl"]
    (row,) = lab.operator.ask("patch", "web-3")
    assert not row["drained"] and "would remove libssl" in row["reason"]
