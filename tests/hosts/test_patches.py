"""Patches real hosts with apt and dnf, while somebody is logged in to each and a web service has to answer all the time."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.fleet.harness import wait_for
from tests.hosts.operator_machine import Operator
from tests.hosts.patch_lab import Lab, check_window, patch_lab, versions
from tests.hosts.repositories import DnfRepository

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
    wait_for(lambda: [row["security_patches"] for row in lab.operator.ask("nodes")] == [1] * 3, "counts", 60)


def test_security_fixes_are_installed_once_the_lock_is_free(lab: Lab) -> None:
    host = lab.hosts[0]
    host.output(f'systemd-run -u holder python3 -c "{HOLD_LOCK}"')
    lab.operator.begin("patch", "web-1", "--security", "--settle", "0")
    wait_for(lambda: "waits for python3" in str(lab.last_job()), "the job says for whom it waits", 60)
    host.output("systemctl stop holder")
    wait_for(lambda: lab.last_job()["state"] == "done", "the job is done", 120)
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
    lab.operator.output("qd patch web-3 --security --settle 0")
    assert host.output("rpm -q --qf '%{VERSION}' libssl shop") == "21"
    lab.operator.output("qd patch web-3 --settle 0")
    assert host.output("rpm -q --qf '%{VERSION}' shop extra; cat /etc/shop.ini") == "21mine\n"
    repository.add("shop", "3", fields="Conflicts: libssl\n")
    repository.publish()
    (row,) = lab.operator.ask("patch", "web-3")
    assert not row["drained"] and "would remove libssl" in row["reason"]
