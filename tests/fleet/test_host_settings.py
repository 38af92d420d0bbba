"""Tests of `[[host]]` and `qd config` with real agents."""

import pytest

from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

SPEC = """
[[host]]
ignore_services = ["openipmi"]

[[host]]
on = "tag.role=db"
ignore_disks = ["*"]
disk_full = 97
back_within = "8h"
"""


def test_host_entries_follow_the_spec_and_tags_and_reach_hosts_that_join_later(fleet, tmp_path):
    def settings(node):
        return {
            row["key"]: (row["value"], row["source"]) for row in fleet.qd_json("config", node, "--via", node)
        }

    def disks():
        return fleet.qd_json("disks", "db", "--via", "db")

    fleet.env["QD_IGNORE_DISKS"] = ""
    db = fleet.agent("db", "--tag", "role=db", "--ignore-services", "own").start()
    db.wait("node.ready")
    wait_until(disks, "db lists its disks")
    (tmp_path / "spec.toml").write_text(SPEC)
    assert fleet.qd("apply", str(tmp_path / "spec.toml")).returncode == 0
    wait_until(lambda: disks() == [], "db ignores its disks")

    db.stop()
    db.start().wait("node.ready")
    found = settings("db")
    assert found["disk_full"] == (97, "spec")
    assert found["back_within"] == ("8h", "spec")
    assert found["ignore_services"] == (["own", "openipmi"], "flag")
    assert found["rtt_limit"] == ("30s", "env")
    assert found["workstation"] == (False, "default")
    assert disks() == []

    assert fleet.qd("tag", "db", "role=web", "--yes").returncode == 0
    wait_until(disks, "db lists its disks again")

    fleet.agent("web").start().wait("spec.applied")
    assert settings("web")["ignore_services"] == (["openipmi"], "spec")
    wait_until(lambda: "flag+spec" in fleet.qd("config", "--via", "web").stdout, "web lists db's settings")
