"""Reads the health of this host's Ceph and Proxmox clusters, which must recover before a job takes the next host."""

import re
from collections.abc import Collection, Mapping

import msgspec

from agent.jobs.gate_conditions import NAMES_MAX, UnmetCondition, read_failure
from agent.jobs.host_reboot import last_line, run_quietly
from agent.protocol.noisy_units import matches_any
from agent.system.processes.machine import machine
from discovery.errors import Unreachable
from discovery.wording import some_names

TIMEOUT_S = 20.0
"""`ceph` waits for five minutes if its monitors have no quorum."""
CEPH_UNITS = ("ceph-osd@*", "ceph-mon@*", "ceph-*@osd.*", "ceph-*@mon.*")
COUNTED_CEPH_CHECKS = ("MON_DOWN", "OSD_DOWN", "PG_AVAILABILITY", "PG_DEGRADED")
"""Health checks whose count shows lost redundancy. The counts of others, such as overdue scrubs, grow by themselves."""
type Problems = dict[str, int]
"""The size of each problem of a cluster, such as `{"OSD_DOWN": 2}`. Empty for a healthy cluster."""


class _CephSummary(msgspec.Struct, frozen=True):
    count: int = 1


class _CephCheck(msgspec.Struct):
    summary: _CephSummary = _CephSummary()


class _CephHealth(msgspec.Struct):
    status: str
    checks: dict[str, _CephCheck] = {}


def parse_ceph(output: str) -> Problems | None:
    """Parses `ceph health --format json`. Returns None for an error message."""
    try:
        # The client may log warnings before and after the result.
        health = msgspec.json.decode(output[output.index("{") : output.rindex("}") + 1], type=_CephHealth)
    except ValueError, msgspec.MsgspecError:
        return None
    problems = {
        name: check.summary.count if name in COUNTED_CEPH_CHECKS else 1
        for name, check in health.checks.items()
    }
    if health.status == "HEALTH_ERR" or (health.status != "HEALTH_OK" and not problems):
        problems[health.status] = 1
    return problems


def parse_proxmox(output: str) -> Problems | None:
    """Parses `pvecm status`. Returns None for an error message, which a host outside a cluster prints too."""
    fields = dict(re.findall(r"^(Quorate|Expected votes|Total votes): +(\w+)", output, re.MULTILINE))
    if "Quorate" not in fields:
        return None
    missing_votes = int(fields.get("Expected votes", 0)) - int(fields.get("Total votes", 0))
    problems = {"no quorum": int(fields["Quorate"] != "Yes"), "missing votes": missing_votes}
    return {name: size for name, size in problems.items() if size}


CLUSTERS = {
    "Ceph": (("ceph", "health", "--format", "json"), parse_ceph),
    "Proxmox": (("pvecm", "status"), parse_proxmox),
}


async def _read(cluster: str) -> Problems:
    """Returns a cluster's problems. Raises Unreachable if its health is unknown."""
    argv, parse = CLUSTERS[cluster]
    _, output = await run_quietly(argv, TIMEOUT_S)
    problems = parse(output)
    if problems is None:
        raise Unreachable(last_line(output) or f"{argv[0]} printed nothing")
    return problems


async def read_clusters(units: Collection[str]) -> tuple[dict[str, Problems], list[UnmetCondition]]:
    """Reads the health of Ceph and Proxmox. Returns (problems by cluster, errors of the clusters that can't be read).

    An error is returned only if the host's running `units` show that it is part of that cluster.
    """
    has_proxmox = "pve-cluster.service" in units and "corosync.service" in units
    served = {"Ceph": any(matches_any(unit, CEPH_UNITS) for unit in units), "Proxmox": has_proxmox}
    found: dict[str, Problems] = {}
    unread = []
    for cluster in () if machine().is_isolated else CLUSTERS:
        try:
            found[cluster] = await _read(cluster)
        except Unreachable as error:
            if served[cluster]:
                unread.append(read_failure(cluster, error))
    return found, unread


async def worse_clusters(before: Mapping[str, Problems]) -> list[UnmetCondition]:
    """Returns a condition for each cluster that has a new or larger problem, or doesn't respond."""
    unmet = []
    for cluster, known in before.items():
        try:
            problems = await _read(cluster)
        except Unreachable as error:
            unmet.append(read_failure(cluster, error))
            continue
        worse = [name for name, size in problems.items() if size > known.get(name, 0)]
        if worse:
            unmet.append(
                UnmetCondition(cluster, f"not as healthy as before ({some_names(worse, NAMES_MAX)})")
            )
    return unmet
