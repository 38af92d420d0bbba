"""Read-only hosts as the only monitor of a mesh."""

import pytest

from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Fleet, closed_port
from tests.fleet.test_read_only import qd, succeed
from tests.fleet.test_secrets import set_secret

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
        assert [len(phone.of(subject)) for subject in ("shop", "backup", "pi is")] == [1, 1, 1]
        assert len(phone.of("skipped")) <= 1  # a daemon without a host notifies after a delay
    assert not (fleet.home / "written").exists()
