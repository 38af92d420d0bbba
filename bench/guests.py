"""Idle CPU and private memory that guests and containers add to a real agent. Needs root, and takes 3.5 minutes.

All sizes run side by side, each in its own namespaces, with a simulated Proxmox node and Docker engine. Half of the
guests are VMs, `.rrd` changes every ten seconds, and each guest and container has one process.
"""

import json
import os
import resource
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from bench.figures import Figure
from bench.fleet import Fleet, Hangar
from bench.idle import memory_mb, run_time_s
from bench.messages import Phone
from bench.played_docker import PlayedDocker
from tests.agent.host.services.guests.proxmox.fake_node import FakeNode, Kernel
from tests.fleet.stand_in_apt import NO_SOURCES

SIZES = (0, 50, 500)
"""Numbers of guests, and likewise of containers. The host with 0 has neither a hypervisor nor an engine."""
CPU_LIMITS = {50: 0.05}
MEMORY_LIMITS = {50: 2.0}
REST_S = 70
"""Time in which the agent becomes idle and returns free memory."""
WINDOW_S = 120
NAMESPACES = ("unshare", "--net", "--pid", "--fork", "--mount-proc", "--kill-child")


def measure(hangar: Hangar) -> Iterator[Figure]:
    if os.geteuid() != 0:
        yield Figure("guests and containers", "", [], note="needs root")
        return
    hangar.empty().boot(1)  # compiles changed code, which would enlarge a measured agent's heap
    hangar.clear()
    results = _run_hosts(hangar.runs(REST_S, 1), hangar.runs(WINDOW_S, 10))
    base_cpu, base_mb = results[0]
    yield Figure("idle agent without guests or containers: CPU", "% of a core", [base_cpu])
    yield Figure("idle agent without guests or containers: private memory", "MiB", [base_mb])
    for size in SIZES[1:]:
        cpu, private_mb = results[size]
        what = f"{size} guests and {size} containers add"
        yield Figure(f"{what}: CPU", "% of a core", [cpu - base_cpu], CPU_LIMITS.get(size))
        yield Figure(f"{what}: private memory", "MiB", [private_mb - base_mb], MEMORY_LIMITS.get(size))


def _run_hosts(rest_s: int, window_s: int) -> dict[int, list[float]]:
    """Returns the CPU use and the private memory of the agent on a host of each size."""
    hosts = {}
    try:
        for size in SIZES:
            argv = [*NAMESPACES, sys.executable, "-m", "bench.guests", str(size), str(window_s)]
            hosts[size] = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        for size, host in hosts.items():
            assert host.stdout is not None and host.stdout.readline(), f"the host of size {size} didn't start"
        time.sleep(rest_s)
        for host in hosts.values():
            assert host.stdin is not None
            host.stdin.write(b"measure\n")
        # No agent exits before all are measured, because pages that they share would then count as private.
        return {size: json.loads(host.stdout.readline()) for size, host in hosts.items() if host.stdout}
    finally:
        for host in hosts.values():
            host.communicate()


def _play_host(root: Path, size: int, window_s: int) -> None:
    """Runs one host, as the first process of its namespaces. Measures after a line on stdin, and exits at its end."""
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)  # hides this machine's own services
    inside = _start_workload(root, size) if size else []
    with Fleet() as fleet, Phone() as phone:
        fleet.env |= NO_SOURCES
        agent = fleet.start("host", inside=inside)
        fleet.wait(lambda: "ready" in agent.firsts, lambda: f"the agent isn't ready: {agent.words}", 120)
        fleet.qd("contacts", "add", "phone", f"json://127.0.0.1:{phone.server_port}/")
        spec = root / "spec.toml"
        spec.write_text("[[host]]\ncheck_images = true\n")
        fleet.qd("apply", str(spec), "--yes")
        fleet.qd("images", "--refresh")
        print("ready", flush=True)
        if not sys.stdin.readline():
            return
        before_s = run_time_s(agent.pid)
        time.sleep(window_s)
        result = [100 * (run_time_s(agent.pid) - before_s) / window_s, memory_mb(agent.pid)["Private"]]
        rows = json.loads(fleet.qd("services", "--all", "--json"))
        running = Counter(row["kind"] for row in rows if row["state"] == "running")
        assert running["guest"] == running["container"] == size, running
        print(json.dumps(result), flush=True)
        sys.stdin.read()


def _start_workload(root: Path, size: int) -> list[str]:
    """Starts the guests and containers. Returns the prefix for a command that sees them."""
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    node = FakeNode(root, Kernel())
    for number in range(size):
        guest = node.create(100 + number, f"guest-{number}", "qemu" if number % 2 else "lxc")
        node.start(guest, uptime_s=3600)
    pids = [os.posix_spawnp("sleep", ["sleep", "3600"], os.environ) for _ in range(size)]
    PlayedDocker(root / "run/docker.sock", pids)

    def keep_sampling() -> None:
        # A write through a second link causes no inotify event in /etc/pve, just as on the real FUSE mount.
        (root / "samples").hardlink_to(root / "etc/pve/.rrd")
        with (root / "samples").open("r+b") as file:
            while True:
                os.pwrite(file.fileno(), node.samples_text().encode(), 0)
                time.sleep(10)

    threading.Thread(target=keep_sampling, daemon=True).start()
    return node.inside


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="qd-bench-", dir="/dev/shm") as folder:
        _play_host(Path(folder), *map(int, sys.argv[1:]))
