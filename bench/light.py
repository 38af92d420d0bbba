"""Cost of an idle agent with a contact and ten checks, beside node_exporter (`apt install prometheus-node-exporter`) that is
read every 15 s; and its memory after use. Disk writes count only if TMPDIR is on a disk."""

import contextlib
import os
import shutil
import statistics
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from agent.alerts.collect.poll_schedule import IDLE_AFTER_S
from agent.node.upkeep import TRIM_S
from bench.figures import Figure
from bench.fleet import Fleet, Hangar, end
from bench.idle import memory_mb, run_time_s
from bench.messages import Phone
from bench.serf import free_port

NODES, CHECKS = 5, 10
REST_S, WINDOW_S, READ_EVERY_S = int(IDLE_AFTER_S) + 40, 300, 15
BAR_MB_AN_HOUR = 5.0
BAR_GROWTH = 10.0
FILE_BYTES = 64 << 20
ROLES = (("sends alerts or stands by", slice(2)), ("does neither", slice(2, None)))
"""The agents that started first are the sender and the one that stands by."""


class Used(NamedTuple):
    """Processor time and written bytes of a process so far."""

    cpu_s: float
    written: int

    @classmethod
    def by(cls, pid: int) -> Used:
        counts = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
        return cls(run_time_s(pid), int(counts["write_bytes"]))


def measure(hangar: Hangar) -> Iterator[Figure]:
    fleet = hangar.empty()
    pids = [agent.pid for agent in fleet.boot(NODES)]
    with Phone() as phone, _node_exporter() as exporter:
        fleet.qd("contacts", "add", "phone", f"json://127.0.0.1:{phone.server_port}/")
        spec, url = Path(str(fleet.home.root), "spec.toml"), f"http://127.0.0.1:{phone.server_port}"
        spec.write_text("".join(f'[[check]]\nname = "c{k}"\nurl = "{url}/{k}"\n' for k in range(CHECKS)))
        fleet.qd("apply", str(spec), "--yes")
        time.sleep(hangar.runs(REST_S, 5))
        watched = [*pids, *([exporter.pid] if exporter else [])]
        before, began = [Used.by(pid) for pid in watched], time.monotonic()
        for _ in range(hangar.runs(WINDOW_S // READ_EVERY_S, 1)):
            if exporter:
                urllib.request.urlopen(exporter.url, timeout=30).read()
            time.sleep(READ_EVERY_S)
        took_s = time.monotonic() - began
        used = list(zip(before, map(Used.by, watched), strict=True))
        cpu = [100 * (new.cpu_s - old.cpu_s) / took_s for old, new in used]
        written = [(new.written - old.written) / 1e6 * 3600 / took_s for old, new in used]
        sizes = [memory_mb(pid)["Rss"] for pid in watched]
        note = "" if exporter else "needs `apt install prometheus-node-exporter`"
        yield Figure("node_exporter: processor time", "% of a core", cpu[NODES:], note=note)
        yield Figure("node_exporter: RSS", "MB", sizes[NODES:], note=note)
        bar_cpu = statistics.median(cpu[NODES:]) if exporter else None
        for role, part in ROLES:
            who = f"idle agent with a contact and {CHECKS} checks, which {role}"
            yield Figure(f"{who}: processor time", "% of a core", cpu[:NODES][part], bar_cpu)
            yield Figure(f"{who}: RSS", "MB", sizes[:NODES][part])
            yield Figure(f"{who}: written to disk", "MB an hour", written[:NODES][part], BAR_MB_AN_HOUR)
        idle = [memory_mb(pid) for pid in pids]
        _use(fleet)
        time.sleep(hangar.runs(int(2 * TRIM_S), 1))
        used_up = [memory_mb(pid) for pid in pids]
        # The kernel may drop pages of libraries meanwhile, which lowers only the RSS.
        for key, what in (("Rss", "RSS"), ("Anonymous", "memory without files")):
            grown = [100 * (new[key] / old[key] - 1) for old, new in zip(idle, used_up, strict=True)]
            yield Figure(
                f"{what} after commands, a stored file and all lists: above idle", "%", grown, BAR_GROWTH
            )


def _use(fleet: Fleet) -> None:
    """Has every agent run a command with much output, keep a large file, and answer for the lists."""
    file = Path(str(fleet.home.root), "large")
    file.write_bytes(os.urandom(FILE_BYTES))
    fleet.qd("put", str(file))
    fleet.qd("run", "kind:compute", "--yes", "--", "seq", "200000")
    for agent in fleet.running():
        for words in ("services --all", "top", "changes", "audit", "events", "failures", "search seq"):
            fleet.qd(*words.split(), "--via", agent.name)


class Exporter(NamedTuple):
    pid: int
    url: str


@contextlib.contextmanager
def _node_exporter() -> Iterator[Exporter | None]:
    """Runs node_exporter as Debian's package does; yields None if it is not installed. Most of its time goes to its
    collector for systemd, so on a machine without systemd it takes a third of what it takes on a host."""
    if (program := shutil.which("prometheus-node-exporter")) is None:
        yield None
        return
    address = f"127.0.0.1:{free_port()}"
    process = subprocess.Popen([program, f"--web.listen-address={address}"], stderr=subprocess.DEVNULL)
    try:
        yield Exporter(process.pid, f"http://{address}/metrics")
    finally:
        end([process])
