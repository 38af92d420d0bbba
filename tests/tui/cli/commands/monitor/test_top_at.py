"""`qd top --at 03:12` covers that whole minute."""

from typing import Any

from agent.protocol.lists.processes import USAGE
from tui.cli.commands.monitor.services import merge_minute_samples


def usage(node: str, end_s: int, service: str, cpu: float, mem_bytes: int) -> dict[str, Any]:
    return {
        "node_id": node,
        "at_ms": end_s * 1000,
        "service": service,
        "command": None,
        "cpu": cpu,
        "mem_bytes": mem_bytes,
    }


def test_peak_at_the_start_of_the_minute_is_found_and_cpu_counts_by_overlap() -> None:
    rows = [usage("a", 75, "hog", 0.8, 400), usage("a", 75, "db", 0.4, 90), usage("a", 135, "db", 0.2, 70)]
    rows += [
        usage("b", 50, "db", 0.5, 10)
    ] * 2  # the last minute of a dead host is the answer to both questions
    found = [
        (row.node_id, row.service, row.data["cpu"], row.data["mem_bytes"])
        for row in merge_minute_samples(USAGE.decode(rows), 120_000)
    ]
    assert found == [("a", "hog", 0.2, 400), ("a", "db", 0.25, 90), ("b", "db", 0.5, 10)]
