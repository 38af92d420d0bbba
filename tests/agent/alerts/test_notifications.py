"""Renders one notification of every kind into notifications.txt, so that their wording can be reviewed together.

After changing a text, run `make snapshots` and read the diff. Add a case for each new kind."""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from agent.alerts.collect import detail_lines
from agent.alerts.collect.mesh_problems import AlertMeshRow
from agent.alerts.deliver.messages import as_reminder, make_notification, make_summary, make_test_notification
from agent.alerts.deliver.notifiers import Notification, contact_test
from agent.alerts.records.alert_record import Alert
from agent.alerts.reports.report_record import Tally
from agent.alerts.reports.report_text import make_report
from agent.checks.reports import Probed
from agent.checks.verdict import evaluate_results
from agent.host.host_events import UNCLEAN_BOOT
from agent.protocol.lists.checks import CHECKS, LINE_DOWN
from agent.protocol.lists.disks import DU, WANTED_BY_FSTAB
from agent.protocol.lists.listing import Listing
from agent.spec.builtin_alerts import BUILTIN
from agent.views.status.summary import MeshLists
from tests.agent.alerts.one_sender import NO_ROUTE, START_MS, Mesh, about, rule
from tests.agent.alerts.reports.test_report_text import NOW_MS, SINCE_MS, fleet_of, patches, upgrade
from tests.agent.alerts.test_check_matches import DAY_MS, check

SNAPSHOT = Path(__file__).with_name("notifications.txt")
GIB = 2**30
Row = dict[str, Any]
Case = tuple[str, list[Notification]]

UNIT = {**about(2), "name": "shop.service", "kind": "unit", "state": "running", "failing": False}
FAILED_UNIT = {**UNIT, "state": "failed", "failing": True, "reason": "exit status 1: cannot open /srv/db"}
CONTAINER = {**UNIT, "name": "db", "kind": "container"}
DISK = {
    **about(2),
    "mount": "/srv",
    "device": "/dev/sdb1",
    "fstype": "ext4",
    "size_bytes": 100 * GIB,
    "state": "ok",
}
FULL_DISK = {**DISK, "state": "full", "used": 0.96, "free_bytes": 4 * GIB}
DRIVE = {
    **about(2),
    "kind": "drive",
    "name": "/dev/sda",
    "model": "WD40EFRX",
    "serial": "WX11",
    "state": "ok",
}
JOB = {
    "id": "j7",
    "op": "patch",
    "by": "ann",
    "done": 0,
    "total": 2,
    "failed": 0,
    "started_at_ms": START_MS,
    "age_ms": 0,
}
FAILED_JOB = {
    **JOB,
    "state": "failed",
    "failed": 1,
    "reason": "n2: shop.service has failed",
    "hosts": [{"node": "n2", "stage": "failed", "failed": True}, {"node": "n3"}],
}
GAP = {**about(2), "subject": "docker", "reason": "no answer", "lost": True, "since_ms": 900_000}
CONTACT_GAP = {**GAP, "node": None, "node_id": None, "subject": "mail", "kind": "contact"}


def sent(mesh: Mesh, seconds: int = 65) -> list[Notification]:
    return [notification for _, notification in mesh.notifications(seconds)]


def played(view: str, *steps: Row | list[Row], seconds: int = 65) -> list[Notification]:
    """Returns what the built-in alerts send while a view has the rows of each step in turn."""
    mesh = Mesh(contacts="a")
    mesh.run(5)
    notifications = []
    for rows in steps:
        setattr(mesh, view, rows if isinstance(rows, list) else [rows])
        notifications += sent(mesh, seconds)
    return notifications


def down(name: str = "shop", hosts: int = 3, **more: Any) -> Row:
    results = [(f"n{host + 1}", Probed(0, 2, False, 9, "502 Bad Gateway")) for host in range(hosts)]
    return check("down", name, target=f"https://{name}/", reason=evaluate_results(results).reason, **more)


def heartbeat(state: str, *, ok: bool = True, **more: Any) -> Row:
    return check(state, "backup", kind="heartbeat", results=[{"node": "n2", "ok": ok}], **more)


def certificate(days: int) -> Row:
    return check(
        "up", expiring=days < 14, cert_left_ms=days * DAY_MS, cert_expires_at_ms=START_MS + days * DAY_MS
    )


def event(source: str, node: int = 2, **more: Any) -> Row:
    return {**about(node), "at_ms": START_MS + 105_000, "source": source, **more}


def host_cases() -> Iterator[Case]:
    for name, nodes in (("host dies", [2]), ("sender is cut off", [2, 3, 4])):
        mesh = Mesh(contacts="a")
        mesh.run_daemons(2, "api", "worker")
        mesh.run(5)
        mesh.change("dead", *nodes)
        mesh.run(65)
        mesh.more[2] = {"uptime_ms": 20_000}
        mesh.change("alive", *nodes)
        yield name, sent(mesh)
    boot = {"reason": UNCLEAN_BOOT, "down_ms": 240_000}
    yield "host resets", played("failures", event("boot", **boot))
    yield "power cut", played("failures", [event("boot", node, first_up=True, **boot) for node in (1, 2)])
    yield "process killed", played("failures", event("oom", target="shop.service"))
    yield (
        "rollback fails",
        played("failures", event("unconfirmed", target="nft -f new", reason="exit status 1")),
    )
    mesh = Mesh(contacts="a")
    for expired, seconds in ((True, 320), (False, 20)):
        row = {"mesh": "shop", "expired": expired, "nodes": {"dead": 2}, "age_ms": 0}
        mesh.meshes["shop"] = AlertMeshRow(row, mesh.now_s)
        mesh.run(seconds)
    yield "other mesh is lost", sent(mesh, 0)


def service_cases() -> Iterator[Case]:
    yield "unit fails", played("daemons", FAILED_UNIT, UNIT)
    yield "failed unit is stopped", played("daemons", FAILED_UNIT, {**UNIT, "state": "stopped"})[1:]
    yield "failed unit is removed", played("daemons", FAILED_UNIT, [])[1:]
    timer_job = {**FAILED_UNIT, "name": "backup.service", "last_run": "failed"}
    succeeded = {**timer_job, "state": "stopped", "failing": False, "last_run": "succeeded"}
    yield "timer job fails", played("daemons", timer_job, succeeded)
    yield (
        "container that others need",
        played("daemons", {**FAILED_UNIT, "name": "db", "kind": "container", "needed_by": ["app"]}),
    )
    yield "crash loop", played("daemons", {**FAILED_UNIT, "state": "restarting", "restarts": 7})
    unhealthy = {**CONTAINER, "health": "unhealthy", "failing": True, "reason": "its health check fails"}
    yield "container is unhealthy", played("daemons", unhealthy)
    unplaced = {
        "name": "api",
        "mesh": "alpha",
        "node_id": None,
        "wanted": 1,
        "placed": 0,
        "reason": "n2 is cordoned",
    }
    yield "daemon has no host", played("daemons", unplaced, seconds=80)


def storage_cases() -> Iterator[Case]:
    yield "disk fills", played("disks", FULL_DISK, {**FULL_DISK, "used": 1.0, "free_bytes": 0}, DISK)
    for state, reason in (("read_only", "I/O error"), ("hanging", "no answer"), ("missing", WANTED_BY_FSTAB)):
        yield f"disk is {state}", played("disks", {**DISK, "state": state, "reason": reason}, DISK)
    yield (
        "drive fails",
        played("hardware", {**DRIVE, "state": "failing", "reason": "8 unreadable sectors"}, DRIVE),
    )
    for subject, reason in (
        ("data-loss", "secret db (`qd secrets set db`); or accept the loss with `qd ack data-loss`"),
        ("revoked-key", "bob changed this host after being revoked; treat it as stolen"),
        ("split", "a revoked key may still work here or on n3; compare `qd operators --via HOST`"),
    ):
        yield subject, played("defects", {**about(2), "subject": subject, "reason": reason}, [])


def check_cases() -> Iterator[Case]:
    yield "check fails", played("checks", down(), check("up"))
    yield "check with one probing host", played("checks", down(hosts=1))
    yield "checks fail together", played("checks", [down(name, group="proxy") for name in ("shop", "blog")])
    yield "check flaps", played("checks", *[down(), check("up")] * 2, down(), seconds=20)[-1:]
    command = {"name": "queue", "kind": "command", "target": "check_mailq", "hosts": [about(2)]}
    yield (
        "command check",
        played(
            "checks",
            check("down", reason="n2: 61 mails", **command),
            check("up", reason="n2: 2 mails", **command),
        ),
    )
    partial = check("partial", reason="only from n2: no response", since_ms=600_000)
    yield "check is partly down", played("checks", partial, check("up"))
    yield "certificate", played("checks", certificate(9), certificate(90))
    line = {"hosts": [about(1)], "checks": ["shop", "blog"], "detail": "no answer", "mesh": "alpha"}
    yield "uplink fails", played("checks", CHECKS.more_rows({LINE_DOWN: line}), [])
    failed = heartbeat(
        "down", ok=False, reason="on n2: exit status 11: locked", last_lines=["opening /srv", "locked"]
    )
    yield "heartbeat fails", played("checks", failed, heartbeat("up"))
    yield "heartbeat is late", played("checks", heartbeat("down", reason="on n2: no run since Sun 03:00"))
    ping_host = {**about(2), "absent": True, "planned": True}
    yield "ping host is off", played("checks", heartbeat("down", ping_host=ping_host), heartbeat("up"))
    for name, gap in (("source can't be read", GAP), ("contact fails", CONTACT_GAP)):
        yield name, played("unwatched", gap, {**gap, "state": "watched", "lost": False})


def job_cases() -> Iterator[Case]:
    yield "job fails and is cancelled", played("jobs", FAILED_JOB, {**FAILED_JOB, "state": "cancelled"})
    patched = {
        "node": "n2",
        "stage": "done",
        "upgraded": 1,
        "rebooted": True,
        "packages": "openssl 3.0 → 3.1",
    }
    window = {**JOB, "window": "night", "state": "done", "done": 1, "hosts": [patched]}
    yield "window patches", played("jobs", window, seconds=5)
    missed = {**window, "hosts": [], "missed": True, "reason": "missed", "left_out": {"n2": "drained"}}
    yield "window is missed", played("jobs", missed, seconds=5)


def delivery_cases() -> Iterator[Case]:
    mesh = Mesh(rule("memory", "fleet mem>90"))
    for share in (0.95, 0.4):
        mesh.more[2] = {"mem": share}
        mesh.run(30)
    yield "rule on a metric", sent(mesh, 0)
    for name, disks in (("receiver was down", []), ("digest after the receiver was down", [FULL_DISK])):
        mesh = Mesh(contacts="a")
        mesh.run(5)
        mesh.failing["a"] = NO_ROUTE
        mesh.disks = disks
        for row in (down(), check("up")):
            mesh.checks = [row]
            mesh.run(40)
        mesh.failing.clear()
        yield name, sent(mesh)
    yield "tests", [contact_test("phone", "n1", "alpha"), make_test_notification("memory", "n1", "alpha")]


def detail_cases() -> Iterator[Case]:
    """Yields the notifications that get further lines from other hosts, and a reminder."""
    mesh = Mesh(contacts="a")
    mesh.daemons = [FAILED_UNIT]
    mesh.disks = [FULL_DISK]
    mesh.change("dead", 3)
    mesh.run(65)
    now_ms = mesh.now.ms
    alerts = {alert.name: alert for alert in mesh.known_alerts.all_firing()}

    def rendered(alert: Alert, **changes: Any) -> list[Notification]:
        return [make_notification(msgspec.structs.replace(alert, **changes), "firing", "alpha", now_ms)]

    last_seen = {
        "mem": 0.97,
        "cpu": 0.4,
        "age_ms": 70_000,
        "processes": [{"pid": 9, "service": "shop.service", "mem_bytes": 3 * GIB}],
        "lines": [{"at_ms": now_ms, "source": "kernel", "text": "I/O error"}],
        "commands": [{"text": "run nft -f new", "by": "ann", "undo_at_ms": now_ms + 240_000}],
    }
    checks = [check("down", hosts=[about(3)]), heartbeat("up", ping_host=about(3))]
    details = detail_lines.owned_lines(
        CHECKS.decode(checks), about(3)["node_id"]
    ) + detail_lines.report_lines(last_seen, now_ms)
    yield "dead host with details", rendered(alerts["host down"], details=details)
    largest = detail_lines.largest_lines(
        DU.decode([{"path": "/srv/logs", "size_bytes": 80 * GIB, "kind": "folder"}])
    )
    yield "full disk with details", rendered(alerts["disk full"], details=largest)
    yield "service with checks", rendered(alerts["service failed"], checks=["shop"])
    resolved = [msgspec.structs.replace(alert, over_ms=now_ms) for alert in alerts.values()]
    yield "summary after quiet hours", [make_summary(resolved[:2], "alpha", now_ms + 3_600_000)]
    yield "reminder", rendered(as_reminder(alerts["service failed"], "", now_ms + 4 * 3_600_000))


def report_cases() -> Iterator[Case]:
    yield "quiet report", [make_report(fleet_of({}, {}), MeshLists({}, []), Tally(SINCE_MS, NOW_MS), "UTC")]
    lists = {"changes": Listing([upgrade("web-1", "openssl")]), "patches": Listing([patches("web-1", 3)])}
    tally = Tally(SINCE_MS, NOW_MS, {"check failed: shop": 2})
    yield "busy report", [make_report(fleet_of({}, {"state": "dead"}), MeshLists(lists, []), tally, "UTC")]


def test_notifications_match_the_snapshot() -> None:
    groups = (
        host_cases,
        service_cases,
        storage_cases,
        check_cases,
        job_cases,
        delivery_cases,
        detail_cases,
        report_cases,
    )
    paragraphs = []
    alert_names = set()
    for name, notifications in (case for group in groups for case in group()):
        assert notifications, f"nothing was sent: {name}"
        paragraphs.append(f"=== {name}")
        paragraphs += [f"> {each.title}\n{each.text}" for each in notifications]
        alert_names.update(each.fields.get("name") for each in notifications)
    assert alert_names >= BUILTIN.keys()
    text = re.sub(r"alert \w+\)", "alert ID)", "\n\n".join(paragraphs)) + "\n"
    text = re.sub(r"2025-\d\d-\d\d \d\d:\d\d(:\d\d)?", "DATE TIME", text)  # These are in the local time zone.
    if os.environ.get("QD_UPDATE_SNAPSHOTS"):
        SNAPSHOT.write_text(text, encoding="utf-8")
    assert text == SNAPSHOT.read_text(encoding="utf-8"), "run `make snapshots`, and review the diff"


def test_service_that_fails_again_at_once_is_no_recovery() -> None:
    notifications = played(
        "daemons", FAILED_UNIT, {**UNIT, "age_ms": 800}, FAILED_UNIT, {**UNIT, "age_ms": 6_000}
    )
    assert [each.fields["state"] for each in notifications] == ["firing", "over"]
