"""Tests of the hosts that the operator's machine remembers."""

from pathlib import Path
from typing import Any

import pytest

from agent.protocol.lists.nodes import ListedNode
from agent.system.home import Home
from discovery.errors import LocalError
from tui.keys.known_hosts import KnownHost, KnownHosts, SshLogin, merge_node_list

LOGIN = SshLogin(to="root@web", user="root", python="/opt/quarterdeck/current/bin/python3")


def host(name: str, **more: Any) -> KnownHost:
    return KnownHost(**{"mesh": "lab", "name": name, "id": f"id-{name}", "addr": ("10.0.0.1", 7420), **more})


def row(name: str, **more: Any) -> ListedNode:
    return ListedNode.decode(
        {"name": name, "id": f"id-{name}", "state": "alive", "addr": "10.0.0.1:7420", **more}
    )


def test_host_that_answers_comes_first_and_adds_the_hosts_that_it_knows() -> None:
    rows = [row("a"), row("b"), row("c", state="dead"), row("x", kind="console"), row("y", workstation=True)]
    found = merge_node_list([host("a"), host("b"), host("s", mesh="shop")], host("b"), rows)
    assert [each.name for each in found] == ["b", "a", "c", "s"]


def test_host_that_its_mesh_no_longer_lists_is_not_asked_and_keeps_its_login() -> None:
    hosts = [host("a"), host("b"), host("c", login=LOGIN), host("d")]
    found = merge_node_list(hosts, host("a"), [row("a"), row("b")])
    assert found == [host("a"), host("b"), host("c", login=LOGIN, listed=False)]
    assert merge_node_list(found, host("a"), [row("a"), row("b"), row("c")]) == hosts[:3]


def test_host_that_knows_nobody_takes_no_host_off_the_list() -> None:
    hosts = [host("a"), host("b")]
    assert merge_node_list(hosts, host("a"), [row("a")]) == hosts


def test_name_follows_the_node_that_runs_under_it() -> None:
    hosts = [host("a"), host("b", login=LOGIN, pub=b"old")]
    rows = [row("a"), row("b", id="new", addr="10.0.0.2:7421"), row("b", state="dead")]
    found = merge_node_list(hosts, host("a"), rows)
    assert found[1] == host("b", login=LOGIN, id="new", addr=("10.0.0.2", 7421))
    assert merge_node_list(found, host("a"), [row("a"), row("b", state="dead")]) == found


def test_limited_host_is_asked_last(tmp_path: Path) -> None:
    known = KnownHosts(Home.open(tmp_path))
    known.update(host("a"), [row("a", max_role="observe"), row("b")])
    assert [each.name for each in known.of("lab")] == ["b", "a"]


def test_damaged_file_is_named_and_kept(tmp_path: Path) -> None:
    known = KnownHosts(Home.open(tmp_path))
    known.add(host("a"))
    known.path.write_text("[{")
    with pytest.raises(LocalError, match=r"hosts\.json: can't be read"):
        known.add(host("b"))
    assert known.path.read_text() == "[{"


def test_mesh_stays_forgotten_until_one_of_its_hosts_answers(tmp_path: Path) -> None:
    known = KnownHosts(Home.open(tmp_path))
    for mesh in ("lab", "shop", "gone"):
        known.add(host("a", mesh=mesh, listed=mesh != "gone"))
    known.forget_mesh("lab")
    assert (known.meshes(), known.forgotten_meshes(), known.of("gone")) == (["lab", "shop"], ["lab"], [])
    known.update(host("a"), [row("a")])
    assert known.forgotten_meshes() == []


def test_replacing_retagging_and_dropping_change_only_the_named_host(tmp_path: Path) -> None:
    known = KnownHosts(Home.open(tmp_path))
    for each in (
        host("a"),
        host("b"),
        host("c"),
        host("a", tags=(("os", "x"), ("rack", "1"), ("zone", "n"))),
    ):
        known.add(each)
    known.retag("id-a", {"rack": "2"}, ["zone"])
    known.drop("id-c")
    assert known.all() == [host("a", tags=(("os", "x"), ("rack", "2"))), host("b")]


def test_running_host_updates_its_settings_and_an_offline_one_keeps_its_limit_and_key() -> None:
    limited = host("b", max_role="observe", pub=b"b")
    rows = [row("a", kind="gateway", tags={"rack": "1"}, behind_nat=True), row("b", state="dead")]
    found = merge_node_list([host("a", login=LOGIN), limited], host("a", pub=b"a", through_ssh=True), rows)
    settings = {"kind": "gateway", "tags": (("rack", "1"),), "behind_nat": True}
    assert found == [host("a", login=LOGIN, pub=b"a", through_ssh=True, **settings), limited]


def test_limit_of_hosts_never_drops_one_with_a_login(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tui.keys.known_hosts.WITHOUT_LOGIN_MAX", 1)
    hosts = [host("a"), host("b"), host("c", login=LOGIN)]
    assert merge_node_list(hosts, host("a"), [row(name) for name in "abc"]) == [hosts[0], hosts[2]]


def test_list_without_other_hosts_removes_only_the_nodes_that_the_mesh_removed():
    hosts = [host("a"), host("b"), host("c")]
    assert merge_node_list(hosts, host("a"), [row("a")], [host("b").id]) == [host("a"), host("c")]
