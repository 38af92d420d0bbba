"""Cost of watching a host: the CPU time of its readers in a minute, with few and with many mounts and containers.

Each size runs in namespaces of its own, with real mounts. A container is a pair of interfaces and three processes, of
which one wakes in each minute."""

import asyncio
import ctypes
import json
import os
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from bench.figures import Figure
from bench.fleet import Hangar

SIZES = ((5, 2), (50, 20), (500, 200))
"""Numbers of mounts and of containers."""
PAUSE_S = 0.3
"""Time between two readings, so that the caches are cold as in an idle agent."""


def measure(hangar: Hangar) -> Iterator[Figure]:
    for mounts, containers in SIZES:
        words = [str(each) for each in (mounts, containers, hangar.runs(9, 2))]
        argv = [
            "unshare",
            "-Urmnpf",
            "--mount-proc",
            "--kill-child",
            sys.executable,
            "-m",
            "bench.host",
            *words,
        ]
        found = json.loads(subprocess.run(argv, check=True, stdout=subprocess.PIPE).stdout)
        what = f"{mounts} mounts, {containers} containers"
        for part, samples in found["cpu"].items():
            yield Figure(f"{what}: {part}", "ms a minute", samples)
        yield Figure(f"{what}: memory of the readers' data", "MB", [found["mb"]])


def _cpu_ms() -> float:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1000 * (time.process_time() + children.ru_utime + children.ru_stime)


async def _play(minutes: int, waking: list[int]) -> dict[str, Any]:
    from agent.host.disks.disk_watch import POLL_INTERVAL_S, DiskWatch
    from agent.host.hardware.monitor import DRIVES_EVERY_S, READER
    from agent.host.hardware.readings import HardwareRequest
    from agent.host.services.process_owners import ProcessOwners
    from agent.host.services.usage_sampler import UsageSampler
    from agent.host.vitals import SAMPLE_INTERVAL_S, VitalsSampler
    from bench.idle import memory_mb

    journal: Any = SimpleNamespace(get=lambda *_: {}, set=lambda *_: None)
    disks, usage = (
        DiskWatch(journal, (), str, lambda text: None),
        UsageSampler(lambda scan: ProcessOwners(scan, {}, ()), lambda minute: None),
    )

    async def who() -> None:
        await usage.sample()
        usage.take()

    vitals = VitalsSampler(lambda found: None, Path("/"))

    async def load() -> None:
        vitals._sample()

    parts: dict[str, Any] = {
        "load and traffic": (load, 60 / SAMPLE_INTERVAL_S),
        "file systems": (disks._poll, 60 / POLL_INTERVAL_S),
        "who it was": (who, 1),
        "hardware, without smartctl's own time": (
            lambda: READER.run(HardwareRequest(), 30),
            60 / DRIVES_EVERY_S,
        ),
    }
    cpu, before_mb = dict[str, list[float]](), memory_mb(os.getpid())["Rss"]
    for _ in range(minutes + 1):
        for pid in waking:
            os.kill(pid, signal.SIGCONT)
        for name, (read, in_a_minute) in parts.items():
            await asyncio.sleep(PAUSE_S)
            began = _cpu_ms()
            await read()
            cpu.setdefault(name, []).append((_cpu_ms() - began) * in_a_minute)
        for pid in waking:
            os.kill(pid, signal.SIGSTOP)
    return {
        "cpu": {name: each[1:] for name, each in cpu.items()},
        "mb": memory_mb(os.getpid())["Rss"] - before_mb,
    }


def _inside(mounts: int, containers: int, minutes: int) -> None:
    """Runs as the first process of the namespaces, whose end removes all that it has made."""
    for folder in (Path("/mnt"), *(Path("/mnt", str(number)) for number in range(mounts - 1))):
        folder.mkdir(exist_ok=True)
        if ctypes.CDLL(None).mount(b"disk", bytes(folder), b"tmpfs", 0, b"size=1m"):
            sys.exit(f"{folder}: can't be mounted")
    pairs = "".join(
        f"link add veth{number} type veth peer name eth{number}\n" for number in range(containers)
    )
    subprocess.run(["ip", "-batch", "-"], input=pairs.encode(), check=True)
    subprocess.run(["mount", "-t", "sysfs", "sysfs", "/sys"], check=True)
    pids = [os.posix_spawnp("sleep", ["sleep", "600"], os.environ) for _ in range(3 * containers)]
    print(json.dumps(asyncio.run(_play(minutes, pids[::3]))))


if __name__ == "__main__":
    _inside(*map(int, sys.argv[1:]))
