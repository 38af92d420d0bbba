"""Read-only hosts as the only monitor of a mesh, and beside an older version."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Fleet, closed_port
from tests.fleet.test_read_only import qd, succeed
from tests.fleet.test_secrets import set_secret
from tests.fleet.test_upgrade import released_agent
from tests.stored.releases import code_of

pytestmark = pytest.mark.fleet

SPEC = """
[[check]]
name = "shop"
url = "http://127.0.0.1:{port}/"
on = "all"
every = "2s"
secrets = {{ Authorization = "token" }}

[[check]]
name = "backup"
heartbeat = "5s"
grace = "1s"

[[daemon]]
name = "skipped"
command = ["sleep", "1000"]

[[alert]]
name = "host down"
for = "0s"

[[alert]]
name = "service failed"
for = "0s"

[[alert]]
name = "program"
when = "fleet state:draining"
run = ["touch", "{home}/written"]
"""


def test_three_read_only_hosts_notify_once_of_each_fault_and_run_no_program(fleet: Fleet) -> None:
    _, _, pi = fleet.boot("nas", "vps", "pi", flags=("--read-only",))
    (fleet.home / "spec.toml").write_text(SPEC.format(port=closed_port(), home=fleet.home))
    with AlertReceiver() as phone:
        succeed(fleet, f"contacts add phone {phone.url}?method=post")  # the option makes Apprise send
        assert set_secret(fleet, "token", b"a-long-token").returncode == 0
        succeed(fleet, "apply HOME/spec.toml --yes")
        succeed(fleet, "put HOME/spec.toml")
        tested = qd(fleet, "alerts --test program")
        assert tested.returncode == 4 and "(read_only)" in tested.stderr

        phone.wait("shop")
        phone.wait("backup")
        succeed(fleet, "ack shop")
        pi.process.kill()
        phone.wait("pi is")
        succeed(fleet, "silence pi --for 1h")
        assert [len(phone.of(subject)) for subject in ("shop", "backup", "pi is", "skipped")] == [1, 1, 1, 0]
    assert not (fleet.home / "written").exists()


def test_new_host_is_refused_beside_an_older_one_but_a_member_restarts(fleet: Fleet, tmp_path: Path) -> None:
    (member,) = fleet.boot("member", flags=("--read-only",))
    old = released_agent(fleet, "old", code_of("0.6.0", tmp_path / "code")).start()
    fleet.converged([member, old])
    member.stop()
    member.start().wait("node.joined", node="old")

    new = fleet.agent("new", "--read-only")
    for _ in range(2):
        assert new.start().wait_exit() == 1
        assert "old runs an older version" in new.lines[-1] and "(old_build)" in new.lines[-1]
    assert member.running
    assert qd(fleet, "status", via="member").returncode == 0

    (fleet.home / "spec.toml").write_text(
        '[[alert]]\nname = "a"\nwhen = "fleet read_only:no"\nrun = ["true"]\n'
    )
    applied = qd(fleet, "apply HOME/spec.toml --yes", via="member")
    assert applied.returncode == 1 and "can't read the column read_only" in applied.stderr

    old.stop()
    new.start().wait("node.state_changed", node="new", to="alive")
    assert qd(fleet, "run new -- true", via="new").returncode == 4
