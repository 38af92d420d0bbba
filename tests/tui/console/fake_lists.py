"""Invented rows of the lists: daemons, failures, past load, logs, chains and the audit log."""

from typing import Any

from tests.tui.console.fake_nodes import WALL_MS


def daemon(name: str, node: str, number: int, **changes: Any) -> dict[str, Any]:
    """Returns a daemon's row like an agent's."""
    return {
        "name": name,
        "node": node,
        "node_id": f"{number:016x}",
        "mesh": node.split(".")[0],
        "state": "running",
        "health": "healthy",
        "reason": None,
        "saturation": 0.2,
        "restarts": 0,
        "until_ms": None,
        "pid": 4000 + number % 977,
        "age_ms": 7_200_000,
        "status": None,
        "intent": "run",
        "held_back": None,
    } | changes


def daemons() -> list[dict[str, Any]]:
    """Returns daemons of five nodes, with every state and most kinds of trouble."""
    gone = {"pid": None, "health": None, "saturation": None}
    return [
        daemon("web", "alpha.gateway.4f1a77", 0x4F1A77, status="serving 41 clients"),
        daemon("web", "alpha.broker.11c3a0", 0x11C3A0, saturation=0.93, restarts=2),
        daemon("cache", "alpha.broker.11c3a0", 0x11C3A0),
        daemon("ingest", "alpha.broker.77b1e9", 0x77B1E9, health="degraded", reason="queue 4,210 behind"),
        daemon("crasher", "alpha.broker.77b1e9", 0x77B1E9, state="crash_looping", restarts=5,
               reason="exit status 1", until_ms=272_000, age_ms=28_000, **gone),
        daemon("slow", "alpha.broker.0ad412", 0x0AD412, state="stopping", age_ms=12_000, intent="stop"),
        daemon("hang", "alpha.compute.e91b04", 0xE91B04, health="unhealthy", reason="no watchdog for 30 s"),
        daemon("flaky", "alpha.compute.e91b04", 0xE91B04, state="backing_off", restarts=3,
               reason="killed by signal 11", until_ms=3_400, age_ms=600, **gone),
        daemon("batch", "alpha.compute.c80d15", 0xC80D15, state="stopped", held_back="cordoned", **gone),
        daemon("old", "alpha.compute.c80d15", 0xC80D15, state="stopped", intent="stop", **gone),
        daemon("indexer", "beta.broker.77aa01", 0x77AA01, state="starting", age_ms=900, health=None),
    ]  # fmt: skip


def failure(at_s: float, action: str, target: str, **changes: Any) -> dict[str, Any]:
    """Returns a recorded failure like an agent's, `at_s` seconds old."""
    return {
        "at_ms": WALL_MS - int(at_s * 1000),
        "age_ms": int(at_s * 1000),
        "node": "alpha.broker.77b1e9",
        "node_id": f"{0x77B1E9:016x}",
        "mesh": "alpha",
        "source": "admit",
        "action": action,
        "target": target,
        "reason": "daemon-backoff",
        "retry_after_ms": None,
        "until_ms": None,
        "from_replica": None,
    } | changes


def failures() -> list[dict[str, Any]]:
    """Returns failures of three nodes, one of them dead."""
    dead = {"node": "alpha.compute.9e02f1", "node_id": f"{0x9E02F1:016x}", "source": "dispatch",
            "from_replica": "alpha.broker.11c3a0"}  # fmt: skip
    return [
        failure(28, "start_daemon", "crasher", until_ms=272_000),
        failure(30, "start_daemon", "crasher", source="daemon", reason="exit status 1"),
        failure(4, "pull_replica", "orders", source="dispatch", reason="no answer from alpha.broker.11c3a0",
                retry_after_ms=7_500),
        failure(13, "stop_daemon", "indexer", reason="did not stop within 30 s: killed", **dead),
        failure(95, "probe", "vitals", node="beta.broker.77aa01", node_id=f"{0x77AA01:016x}", mesh="beta",
                source="probe", reason="OSError: no such device"),
    ]  # fmt: skip


def past_load(node: str, number: int, *samples: tuple[float, int, int], **changes: Any) -> dict[str, Any]:
    """Returns a node's recorded loads like an agent's. Each sample is `(seconds, cpu, mem)` in permille."""
    return {
        "node": node,
        "node_id": f"{number:016x}",
        "mesh": node.split(".")[0],
        "from_replica": None,
        "samples": [[WALL_MS + int(at * 1000), cpu, mem, 510, 2, 3] for at, cpu, mem in samples],
    } | changes


def past_loads() -> list[dict[str, Any]]:
    """Returns recorded loads of three nodes, around the time of `events`. One node is gone, and its loads come from a
    copy; one was silent for a long time."""
    return [
        past_load("alpha.broker.77b1e9", 0x77B1E9, (-245, 310, 640), (-191, 970, 700), (-60, 980, 710)),
        past_load("alpha.compute.9e02f1", 0x9E02F1, (-70, 440, 520), from_replica="alpha.broker.11c3a0"),
        past_load("alpha.gateway.4f1a77", 0x4F1A77, (-900, 120, 330)),
    ]


def log_of(daemon: str) -> list[str]:
    """Returns the log lines of a daemon."""
    return [
        f"INFO {daemon} is up",
        f"listening on 127.0.0.1:80{len(daemon):02}",
        f"WARN {daemon}: slow answer, 812 ms",
        "\x1b[31mERROR\x1b[0m connection reset by peer",
        "Traceback (most recent call last):",
        '  File "app.py", line 12, in serve',
    ]


def chain(name: str, held: int, desired: int | None = 3, **changes: Any) -> dict[str, Any]:
    """Returns a row of `qd chains` like an agent's."""
    names = ["alpha.gateway.4f1a77", "alpha.broker.11c3a0", "alpha.broker.77b1e9"][:held]
    return {
        "name": name,
        "kind": "artifact",
        "mesh": "alpha",
        "held": held,
        "desired": desired,
        "leader": names[0] if names else None,
        "holders": names,
        "size": 125_829_120,
        "hash": "9f86d081884c7d65",
        "stabilising_ms": 0,
        "pulls": [],
    } | changes


def chains() -> list[dict[str, Any]]:
    """Returns chains with enough copies, too few, none and one too many, and one that is moving."""
    pull = {"node": "alpha.compute.e91b04", "done": 54_106_521, "total": 125_829_120}
    return [
        chain("orders", 3, kind="chain", size=None, hash=None),
        chain("model-v7.bin", 2, pulls=[pull]),
        chain("site.tar", 1, stabilising_ms=42_000),
        chain("gone.iso", 0),
        chain("spare.img", 3, 2),
    ]


def op(seconds: float, verb: str, number: int, result: str | None = "done", **changes: Any) -> dict[str, Any]:
    """Returns a row of `qd audit` like an agent's."""
    return {
        "at_ms": WALL_MS + int(seconds * 1000),
        "op_id": f"01KDQ3W9M2V0{abs(int(seconds)):04}",
        "op": verb,
        "target": f"{number:016x}",
        "operator": "op@laptop",
        "result": result,
        "reason": None,
        "verified": True,
        "node": f"{number:016x}",
        "fingerprint": "SHA256:t9QbL0",
        "position": None,
    } | changes


def audit() -> list[dict[str, Any]]:
    """Returns audited ops, oldest first: done, refused, void, and one with a wrong signature."""
    return [
        op(-90_000, "cordon", 0x11C3A0),
        op(-4_000, "maintenance_enter", 0x77B1E9, "accepted", operator="ops1"),
        op(
            -300,
            "kill",
            0x4F1A77,
            "refused",
            reason="replay: op_id seen before",
            operator="ops3",
            verified=None,
        ),
        op(-120, "drain", 0x0AD412, "void", reason="revoked: by ops1", operator="ops2"),
        op(-60, "resume", 0xD00D, "done", verified=False),
    ]
