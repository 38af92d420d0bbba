"""Time of `qd` from Enter to the prompt, beside a Python that only imports asyncssh, and beside parallel-ssh.

parallel-ssh (`apt install pssh openssh-server`) logs in once for each host, at an sshd of this benchmark on 127.0.0.1.
"""

from __future__ import annotations

import contextlib
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence

from bench.figures import Figure
from bench.fleet import BIN, Fleet, Hangar, environment
from bench.sshd import running_sshd

BAR_VERSION_MS = 70.0
ABOVE_ASYNCSSH_MS = 50.0
SHARES_OF_PARALLEL_SSH = {5: 1.0, 25: 0.5}
"""Number of hosts, and the share of parallel-ssh's time that `qd run` may take."""
MISSING = "needs `apt install pssh openssh-server`, and for root the folder /run/sshd"


def measure(hangar: Hangar) -> Iterator[Figure]:
    runs = hangar.runs(9, 2)
    for hosts, share in SHARES_OF_PARALLEL_SSH.items():
        if hangar.quick and hosts > 5:
            return
        fleet = hangar.fleet(hosts)
        qd = [str(BIN / "qd"), "--home", str(fleet.home.root)]
        if hosts == 5:
            yield Figure("`qd --version`", "ms", _times(fleet, [qd[0], "--version"], runs), BAR_VERSION_MS)
            bare = _times(fleet, [sys.executable, "-c", "import asyncssh"], runs)
            yield Figure("a Python that only imports asyncssh", "ms", bare)
            bar = statistics.median(bare) + ABOVE_ASYNCSSH_MS
            yield Figure("`qd nodes`", "ms", _times(fleet, [*qd, "nodes"], runs), bar)
        with _parallel_ssh(fleet, hosts) as words:
            peer = _times(fleet, words, runs) if words else []
        yield Figure(f"parallel-ssh: `true` on {hosts} hosts", "ms", peer, note="" if peer else MISSING)
        limit = share * statistics.median(peer) if peer else None
        run = [*qd, "run", "kind:compute", "--yes", "--", "true"]
        yield Figure(f"`qd run`: `true` on {hosts} hosts", "ms", _times(fleet, run, runs), limit)
        yield Figure(f"`qd services` on {hosts} hosts", "ms", _times(fleet, [*qd, "services"], runs), limit)


def _times(fleet: Fleet, words: Sequence[str], runs: int) -> list[float]:
    """Returns the milliseconds of each run of a command, after one that fills the caches."""
    took = []
    for _ in range(1 + runs):
        began = time.monotonic()
        subprocess.run(
            words, env=environment(fleet.home), stdin=subprocess.DEVNULL, capture_output=True, check=True
        )
        took.append(1000 * (time.monotonic() - began))
    return took[1:]


@contextlib.contextmanager
def _parallel_ssh(fleet: Fleet, hosts: int) -> Iterator[list[str]]:
    """Runs an sshd, and yields the command that runs `true` on that many hosts; none if something is missing."""
    program = shutil.which("parallel-ssh")
    with running_sshd(fleet) as sshd:
        if not program or not sshd:
            yield []
            return
        yield [
            program,
            "-x",
            " ".join(sshd.options),
            *["-H", f"{sshd.destination}:{sshd.port}"] * hosts,
            "true",
        ]
