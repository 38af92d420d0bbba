"""Time of `qd` from Enter to the prompt, beside a Python that only imports asyncssh, parallel-ssh and ssh.

parallel-ssh (`apt install pssh openssh-server`) logs in once for each host, at an sshd of this benchmark on 127.0.0.1.
The commands of a comparison take turns, so that the machine's load affects all alike.
"""

import contextlib
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import psutil

from agent.system.home import Home
from bench.delay_relay import delay_relay
from bench.figures import Figure
from bench.fleet import BIN, MESH, Fleet, Hangar, environment
from bench.serf import free_port
from bench.sshd import running_sshd
from tui.keys.known_hosts import KnownHost, KnownHosts

BAR_VERSION_MS = 70.0
ABOVE_ASYNCSSH_MS = 50.0
SHARES_OF_PARALLEL_SSH = {5: (0.45, 1.0), 25: (0.5, 0.5)}
"""Number of hosts, and the shares of parallel-ssh's time that a repeated `qd run` and `qd services` may take."""
SHARE_OF_SSH = 0.25
MISSING = "needs `apt install pssh openssh-server`, and for root the folder /run/sshd"
REUSING = ["env", "QD_PERSIST=1", str(BIN / "qd")]
ALONE = ["env", "QD_PERSIST=0", str(BIN / "qd")]


def measure(hangar: Hangar) -> Iterator[Figure]:
    runs = hangar.runs(9, 2)
    yield from _start(hangar.fleet(5), runs)
    for hosts, shares in SHARES_OF_PARALLEL_SSH.items():
        if hosts == 5 or not hangar.quick:
            yield from _on_hosts(hangar.fleet(hosts), shares, runs)
    yield from _distant(hangar.empty(), runs)


def _start(fleet: Fleet, runs: int) -> Iterator[Figure]:
    nodes = ["--home", str(fleet.home.root), "nodes"]
    bare = [sys.executable, "-c", "import asyncssh"]
    version, python, repeated = _times(fleet, runs, [*REUSING, "--version"], bare, [*REUSING, *nodes])
    yield Figure("`qd --version`", "ms", version, BAR_VERSION_MS)
    yield Figure("a Python that only imports asyncssh", "ms", python)
    alone, first = _times(fleet, runs, [*ALONE, *nodes], [*REUSING, *nodes], is_first=True)
    yield Figure("`qd nodes` with QD_PERSIST=0", "ms", alone, statistics.median(python) + ABOVE_ASYNCSSH_MS)
    yield Figure("first `qd nodes`", "ms", first, statistics.median(alone))
    yield Figure("repeated `qd nodes`", "ms", repeated)


def _on_hosts(fleet: Fleet, shares: Sequence[float], runs: int) -> Iterator[Figure]:
    hosts = len(fleet.agents)
    program = shutil.which("parallel-ssh")
    qd = [*REUSING, "--home", str(fleet.home.root)]
    with running_sshd(fleet) as sshd:
        parallel_ssh = []
        if program and sshd:
            destinations = ["-H", f"{sshd.destination}:{sshd.port}"] * hosts
            parallel_ssh = [program, "-x", " ".join(sshd.options), *destinations, "true"]
        run = [*qd, "run", "kind:compute", "--yes", "--", "true"]
        peer, running, listing = _times(fleet, runs, parallel_ssh, run, [*qd, "services"])
    yield Figure(f"parallel-ssh: `true` on {hosts} hosts", "ms", peer, note="" if peer else MISSING)
    run_limit, list_limit = (share * statistics.median(peer) if peer else None for share in shares)
    yield Figure(f"repeated `qd run`: `true` on {hosts} hosts", "ms", running, run_limit)
    yield Figure(f"repeated `qd services` on {hosts} hosts", "ms", listing, list_limit)


def _distant(fleet: Fleet, runs: int) -> Iterator[Figure]:
    """Measures an operator's machine without a node, whose only host is a round trip of 100 ms away."""
    addr = ("127.0.0.2", free_port())
    agent = fleet.start("far", "--port", str(addr[1]), "--advertise", addr[0])
    fleet.wait(lambda: "ready" in agent.firsts, "the agent to be ready", 60)
    desk = Home.open(Path(str(fleet.home.root), "desk"))
    shutil.copytree(fleet.home.config, desk.config)
    KnownHosts(desk).add(KnownHost(mesh=MESH, name=agent.name, id=fleet.entry(agent)["id"], addr=addr))
    nodes = ["--home", str(desk.root), "nodes"]

    with delay_relay(addr[1], addr), running_sshd(fleet) as sshd, contextlib.ExitStack() as stack:
        ssh = []
        if sshd:
            port = stack.enter_context(delay_relay(sshd.port))
            ssh = ["ssh", *sshd.options, "-p", str(port), sshd.destination, "true"]
        alone, first = _times(fleet, runs, [*ALONE, *nodes], [*REUSING, *nodes], is_first=True)
        peer, repeated = _times(fleet, runs, ssh, [*REUSING, *nodes])
    yield Figure("at 100 ms: `ssh HOST true`", "ms", peer, note="" if peer else MISSING)
    yield Figure("at 100 ms: `qd nodes` with QD_PERSIST=0", "ms", alone)
    yield Figure("at 100 ms: first `qd nodes`", "ms", first, statistics.median(alone))
    limit = SHARE_OF_SSH * statistics.median(peer) if peer else None
    yield Figure("at 100 ms: repeated `qd nodes`", "ms", repeated, limit)


def _times(fleet: Fleet, runs: int, *commands: Sequence[str], is_first: bool = False) -> list[list[float]]:
    """Returns the milliseconds of each run of each command, after two that fill the caches. Skips empty commands.

    With `is_first`, no background process is left from an earlier run.
    """
    took: list[list[float]] = [[] for _ in commands]
    for _ in range(2 + runs):
        for words, samples in zip(commands, took, strict=True):
            if not words:
                continue
            if is_first:
                _end_background_processes(fleet)
            began = time.monotonic()
            subprocess.run(
                words, env=environment(fleet.home), stdin=subprocess.DEVNULL, capture_output=True, check=True
            )
            samples.append(1000 * (time.monotonic() - began))
    return [samples[2:] for samples in took]


def _end_background_processes(fleet: Fleet) -> None:
    for process in psutil.process_iter(["cmdline"]):
        if f"tui.cli.background.server {fleet.home.root}" in " ".join(process.info["cmdline"] or ()):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
    time.sleep(0.1)  # for the kernel to free their memory
