"""Tests of the history of specs with a real agent."""

from pathlib import Path

import pytest

from tests.fleet.harness import Fleet
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

FIRST = """\
# The office's clock	(a tab)
[[daemon]]
name = "clock"
command = ["sleep", "1000"]
"""


def test_earlier_spec_is_listed_compared_and_applied_again_with_its_comments(
    fleet: Fleet, tmp_path: Path
) -> None:
    fleet.agent("n1").start().wait("node.ready")
    assert "mesh alpha has no earlier spec" in fleet.qd("apply", "--restore", "previous").stderr
    for text in (FIRST, FIRST.replace("1000", "none") + '[[chain]]\nname = "diary"\n'):
        (tmp_path / "spec.toml").write_text(text)
        assert fleet.qd("apply", str(tmp_path / "spec.toml")).returncode == 0
    bad, good = fleet.qd_json("specs")
    assert (bad["changes"], good["changes"]) == ("changed clock; added chain diary", "added clock")
    assert (bad["in_force"], good["in_force"]) == (True, False)
    assert (
        '\n-command = ["sleep", "1000"]\n+command = ["sleep", "none"]\n'
        in fleet.qd("specs", "diff", bad["id"]).stdout
    )

    review = fleet.qd("apply", "--restore", good["id"].lower(), "--dry-run").stdout
    assert 'command: ["sleep","none"] → ["sleep","1000"]' in review and "nothing was sent" in review
    assert fleet.qd("specs", "show", "previous").stdout == FIRST
    assert fleet.qd("apply", "--restore", "previous").returncode == 0
    assert fleet.qd("apply", "--show").stdout == FIRST
    assert [row["in_force"] for row in fleet.qd_json("specs")] == [True, False, False]

    alerts = [
        f'[[alert]]\nname = "{to}"\nwhen = "fleet state:dead"\nto = ["{to}"]\n' for to in ("gone", "there")
    ]
    contacts = fleet.home / "config/contacts"
    contacts.mkdir()
    (contacts / "there").write_text("json://127.0.0.1:9/\n")
    (tmp_path / "spec.toml").write_text(FIRST + "".join(alerts))
    review = fleet.qd("apply", str(tmp_path / "spec.toml"), "--dry-run").stdout
    assert "! alert gone: no node can send it: contact gone: not known" in review
    assert "alert there:" not in review
    unknown = fleet.qd("apply", "--restore", "nonsense")
    assert unknown.returncode and "no such spec in mesh alpha; `qd specs` lists them" in unknown.stderr


def test_earlier_spec_of_another_mesh_is_applied_again_through_a_node_of_this_one(
    fleet: Fleet, tmp_path: Path
) -> None:
    fleet.init("beta")
    for name, mesh in (("a1", "alpha"), ("b1", "beta")):
        fleet.agent(name, mesh=mesh, kind="gateway").start().wait("node.ready")
    for text in (FIRST, FIRST.replace("1000", "2000")):
        (tmp_path / "spec.toml").write_text(text)
        assert fleet.qd("apply", str(tmp_path / "spec.toml"), "--via", "b1").returncode == 0
    through_alpha = ("--via", "a1", "--mesh", "beta")
    wait_until(
        lambda: (
            {row["name"]: row["state"] for row in fleet.qd_json("nodes", "--via", "a1")}.get("b1") == "alive"
        ),
        "a1 sees b1",
    )
    assert [row["mesh"] for row in fleet.qd_json("specs", *through_alpha)] == ["beta", "beta"]
    done = fleet.qd("apply", "--restore", "previous", *through_alpha)
    assert done.returncode == 0, done.stderr
    assert fleet.qd("apply", "--show", "--via", "b1").stdout == FIRST
    assert fleet.qd_json("specs", "--via", "a1") == []
