"""Invented meshes, and the nodes of the other meshes."""

from typing import Any

from tests.tui.console.fake_nodes import first_frame, fleet, row


def mesh(name: str, total: int = 4, holder: int = 0, **changes: Any) -> dict[str, Any]:
    """Returns a mesh's row like an agent's. `holder` is the number of the gateway that publishes the mesh; 0 is
    none."""
    by: dict[str, Any] = {"id": None, "name": None, "addr": None}
    if holder:
        by = {
            "id": f"{holder:016x}",
            "name": f"{name}.gateway.{holder:06x}",
            "addr": f"10.0.0.{holder % 250}:7946",
        }
    nodes = {"total": total} | dict.fromkeys(
        ("joining", "degraded", "updating", "draining", "leaving", "dead"), 0
    )
    return {
        "mesh": name,
        "publisher": by,
        "epoch": 3 if holder else None,
        "version": 118 if holder else None,
        "expires_in_ms": 4_600 if holder else None,
        "expired": False,
        "nodes": {**nodes, "alive": total},
        "cpu": 0.2,
        "mem": 0.5,
        "age_ms": 900,
        "home": False,
        "pub": f"SHA256:{name}key",
        "impostors": [],
        "backbone": "pool",
        "route": "direct",
        "rtt_ms": 18.2,
        "listed": True,
        "reason": None,
    } | changes


def meshes() -> list[dict[str, Any]]:
    """Returns five meshes: our own, a healthy one, one behind a relay, an expired one, and one that publishes only
    counts."""
    own = dict.fromkeys(("route", "rtt_ms", "listed"))
    states = {
        "total": 9,
        "alive": 5,
        "degraded": 1,
        "draining": 1,
        "updating": 1,
        "dead": 1,
        "joining": 0,
        "leaving": 0,
    }
    return [
        mesh("alpha", 9, 0x4F1A77, age_ms=0, home=True, nodes=states, cpu=0.28, **own),
        mesh("beta", 4, 0xB03C21, home=True, epoch=12),
        mesh("gamma", 1, 0x6B2F00, route="relay", rtt_ms=42.0, publisher={
            "id": f"{0x6B2F00:016x}", "name": "gamma.console.6b2f00", "addr": "10.9.0.4:7946"}),
        mesh("delta", 3, 0xDE17A0, expired=True, expires_in_ms=-36_000, age_ms=42_000, cpu=None, mem=None, rtt_ms=None),
        mesh("omega", 200, 0x0E6A01, listed=False, rtt_ms=7.5),
    ]  # fmt: skip


def remote_row(name: str, number: int, **changes: Any) -> dict[str, Any]:
    """Returns the row of another mesh's node, as its publisher reports it. This agent has not measured the node
    itself."""
    return row(name, number, **{"source": "directory", "rtt_ms": None, "history": None, **changes})


def rows_of_all_meshes() -> list[dict[str, Any]]:
    """Returns the nodes of all `meshes`: alpha's own ones, and those of the others from the directory. Delta is
    expired."""
    lost = {"state": None, "expired": True, "cpu": None, "mem": None, "since_ms": 42_000}
    return [
        *(r for r in fleet() if r["mesh"] == "alpha"),
        remote_row("beta.gateway.b03c21", 0xB03C21, cpu=0.12, mem=0.44),
        remote_row(
            "beta.broker.77aa01", 0x77AA01, cpu=0.31, mem=0.61, state="degraded", reason="memory over 95 %"
        ),
        remote_row("beta.broker.d2c9f0", 0xD2C9F0, cpu=0.22, mem=0.57),
        remote_row("beta.broker.e4410c", 0xE4410C, cpu=0.17, mem=0.48),
        remote_row("gamma.console.6b2f00", 0x6B2F00, cpu=0.01, mem=0.19),
        remote_row("delta.gateway.de17a0", 0xDE17A0, **lost, last_seen_ms=43_000),
        remote_row("delta.broker.de17b1", 0xDE17B1, **lost, last_seen_ms=44_000),
        remote_row("delta.broker.de17c2", 0xDE17C2, **lost, last_seen_ms=44_000),
    ]


def wide_frame(**changes: Any) -> dict[str, Any]:
    """Returns the first frame of an agent that sees every mesh."""
    return first_frame(rows_of_all_meshes(), meshes=meshes()) | changes
