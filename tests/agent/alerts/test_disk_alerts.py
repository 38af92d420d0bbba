"""Messages about file systems, and alerts on the figures of a host."""

import os
import tomllib
from typing import Any

import pytest

from agent.alerts.collect.detail_lines import largest_lines
from agent.chain.admin.admin_state import Acked, AdminState
from agent.host.disks.file_systems import is_ignored
from agent.protocol.lists.disks import DU, WANTED_BY_FSTAB, ListedDisk, disk_problems
from discovery.text import os_text
from tests.agent.alerts.one_sender import Mesh, about, rule


def disk(node: int, mount: str = "/srv", state: str = "full", **more: Any) -> dict[str, Any]:
    reason = "97% used, 3.0G of 100.0G free"
    return {
        **about(node),
        "mount": mount,
        "state": state,
        "fstype": "ext4",
        "device": "/dev/sdb",
        "reason": reason,
        **more,
    }


def watched(spec: str = "") -> Mesh:
    mesh = Mesh(spec, contacts="a")
    mesh.run(5)
    return mesh


def test_full_disk_is_one_message_after_a_minute_and_one_for_its_end() -> None:
    mesh = watched()
    mesh.disks = [disk(2), disk(2, "/var", "filling")]
    assert mesh.titles(55) == []
    ((_, message),) = mesh.notifications()
    assert message.title == "disk full: /srv on n2"
    assert message.text.splitlines()[:4] == [
        "/srv on n2 (ext4, /dev/sdb) is full",
        "Reason: 97% used, 3.0G of 100.0G free",
        "If this is normal: `qd ack` it, or raise disk_full in a [[host]] (`qd edit`)",
        "More: qd du n2:/srv",
    ]
    mesh.disks = [disk(2, state="ok")]
    assert mesh.messages(400) == [("a", "over", "/srv on n2 is no longer full after 75 s")]


@pytest.mark.slow
def test_acknowledged_disk_still_rings_when_it_has_nothing_left_turns_read_only_or_goes_missing() -> None:
    mesh, sizes = watched(), {"size_bytes": 1000 << 30, "free_bytes": 50 << 30}
    mesh.disks = [disk(2, **sizes)]
    ((_, first),) = mesh.notifications(80)
    mesh.tracker.set_admin_state(AdminState(acks={first.fields["id"]: Acked("ops", mesh.now.ms)}))
    assert mesh.titles(2000) == []
    for row, title in (
        (disk(2, **sizes | {"free_bytes": 1 << 20}), "/srv on n2"),
        (disk(2, state="read_only"), "/srv on n2 is read-only"),
        (disk(2, state="missing"), "/srv on n2 is missing"),
    ):
        mesh.disks = [row]
        assert mesh.titles(200) == [f"a: worse: disk full: {title}"]


def test_subvolumes_of_a_missing_disk_are_one_message_that_names_noauto() -> None:
    mesh = watched()
    mesh.disks = [disk(2, mount, "missing", reason=WANTED_BY_FSTAB) for mount in ("/a", "/b")]
    ((_, message),) = mesh.notifications(200)
    assert message.title == "disk full: /a on n2 is missing" and "add noauto to its line" in message.text


def test_end_names_the_state_once() -> None:
    mesh = watched()
    mesh.disks = [disk(2, "/a", "hanging"), disk(2, "/b", "read_only")]
    assert len(mesh.titles(70)) == 2
    mesh.disks = [disk(2, "/a", "ok"), disk(2, "/b", "ok")]
    ends = sorted(text.partition(" after")[0] for _, _, text in mesh.messages(400))
    assert ends == ["/a on n2 no longer hangs", "/b on n2 is no longer read-only"]


def test_full_disk_that_turns_read_only_is_another_message_but_a_short_hang_is_none() -> None:
    mesh = watched()
    mesh.disks = [disk(2)]
    assert len(mesh.titles(70)) == 1
    mesh.disks = [disk(2, state="hanging", since_ms=30_000)]
    assert mesh.titles(20) == []
    for since_ms in (30_000, 60_000):
        mesh.disks = [disk(2, state="read_only", since_ms=since_ms)]
        mesh.run(15)
    assert mesh.titles(400) == ["a: worse: disk full: /srv on n2 is read-only"]


@pytest.mark.slow
def test_network_share_is_one_message_until_the_last_host_sees_it_well() -> None:
    mesh = watched()
    for node, device in ((2, "ops@nas:/all"), (3, "root@nas:/all/"), (4, "nas:/all")):
        mesh.disks.append(disk(node, f"/mnt/{node}", "hanging", device=device, share=True))
        mesh.run(25)
    assert len(mesh.titles(90)) == 1
    while mesh.disks[1:]:
        mesh.disks.pop(0)
        assert mesh.titles(400) == []
    mesh.disks = []
    assert [state for _, state, _ in mesh.messages(400)] == ["over"]


def test_hosts_have_a_message_each_but_nodes_of_one_machine_share_one() -> None:
    mesh = watched()
    mesh.disks = [disk(2), *(disk(node, machine=about(3)["node_id"]) for node in (3, 4))]
    assert len(mesh.titles(90)) == 2


def test_own_rule_for_the_same_threshold_adds_no_message_but_an_early_warning_does() -> None:
    for threshold, count in ((90, 1), (80, 2)):
        mesh = watched(rule("disk", f"fleet disk>{threshold}"))
        mesh.more[2], mesh.disks = {"disk": 0.97, "disk_mount": "/srv"}, [disk(2)]
        texts = [text for _, _, text in mesh.messages(120)]
        assert len(texts) == count and texts[0] == "n2: disk 97% (/srv)"


def test_alert_on_traffic_has_a_margin_and_names_the_figure() -> None:
    mesh = watched(rule("busy", "fleet net_out>10M pressure.io>20"))
    mesh.more[2] = {"net_out_bytes_s": 12 << 20, "pressure": {"io": 0.5}}
    assert mesh.messages(90) == [("a", "firing", "n2: net_out 12M/s, pressure.io 50%")]
    mesh.more[2]["net_out_bytes_s"] = 9.5 * 2**20
    assert mesh.messages(400) == []


def test_largest_folders_and_a_deleted_file_are_named() -> None:
    rows = [
        {"path": "/var", "size_bytes": 30 << 30, "mostly": "/var/log/nginx", "partial": True},
        {"path": "/tmp/x", "size_bytes": 2 << 30, "kind": "deleted", "held_by": "java (pid 7)"},
        {"path": "/usr", "size_bytes": 5 << 20},
        {"path": "/empty", "size_bytes": 0},
    ]
    assert largest_lines(DU.decode([DU.complete(row) for row in rows])) == [
        "Largest: /var over 30.0G (mostly /var/log/nginx), /usr 5M",
        "Deleted, but still open in java (pid 7): /tmp/x 2.0G",
    ]


def test_line_that_ignores_a_dataset_works_for_a_name_that_is_not_utf_8() -> None:
    name = os.fsdecode(b'/tank/b\xe4r "1"')
    row = ListedDisk(mount=os_text(name), device="tank/a", fstype="zfs", state="full", node="n2")
    line = (
        next(disk_problems(row))
        .details[-1]
        .partition(": ")[2]
        .removesuffix(' in a [[host]] with on = "node=n2" (`qd edit`)')
    )
    assert is_ignored(tomllib.loads(line)["ignore_disks"], name)


def test_file_system_with_errors_notifies_until_it_is_repaired() -> None:
    mesh = watched()
    mesh.disks = [disk(2, state="damaged", errors=3, reason="it has had 3 errors")]
    assert mesh.titles(70) == ["a: disk full: /srv on n2 is damaged"]
    mesh.disks = [disk(2, state="ok")]
    assert mesh.messages()[0][2].startswith("/srv on n2 is no longer damaged after")
