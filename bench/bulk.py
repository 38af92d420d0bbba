"""Time of copies, command output, logs and searches, beside scp, rsync, ssh and parallel-ssh at an sshd on 127.0.0.1.

The logs are in a journal of this benchmark, which a `journalctl` in its own PATH selects. No connection is reused.
"""

import os
import shlex
import shutil
import statistics
import subprocess
import tempfile
import time
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from agent.host.logs.log_folder import LOG_FOLDER
from bench.delay_relay import delay_relay
from bench.figures import Figure
from bench.fleet import BIN, Fleet, Hangar
from bench.sshd import Sshd, running_sshd

HOSTS = 5
JOURNAL_WRITER = "/usr/lib/systemd/systemd-journal-remote"
PROGRAMS = ("rsync", "parallel-ssh", "journalctl", JOURNAL_WRITER)
MISSING = (
    "needs `apt install openssh-server pssh rsync systemd-journal-remote`, and for root the folder /run/sshd"
)
LINE = "GET /orders/{} from 10.0.0.7, 200, 13 ms, served by the third worker of the shop on this host"

type Words = Sequence[str | Path]


@dataclass
class Race:
    """Runs `qd` and its peer in turns. Before each run, the folder `target` is emptied and the disk is flushed."""

    fleet: Fleet
    target: Path
    runs: int

    def figures(self, what: str, words: Words, peer: Words, factor: float | None) -> Iterator[Figure]:
        qd = [BIN / "qd", "--home", str(self.fleet.home.root), *words]
        pairs = [(self._time(peer), self._time(qd)) for _ in range(self.runs)]
        peer_s, qd_s = zip(*pairs, strict=True)
        yield Figure(f"{peer[0]}: {what}", "s", peer_s)
        yield Figure(f"`qd {words[0]}`: {what}", "s", qd_s, factor and factor * statistics.median(peer_s))

    def _time(self, words: Words) -> float:
        shutil.rmtree(self.target, ignore_errors=True)
        self.target.mkdir()
        os.sync()
        env = self.fleet.env | {"QD_PERSIST": "0"}
        with (self.target / "output").open("wb") as output:
            began = time.monotonic()
            subprocess.run(words, env=env, stdin=subprocess.DEVNULL, stdout=output, check=True)
            return time.monotonic() - began


def measure(hangar: Hangar) -> Iterator[Figure]:
    fleet = hangar.empty()
    with running_sshd(fleet) as sshd:
        if sshd is None or not all(map(shutil.which, PROGRAMS)):
            yield Figure("bulk data", "s", [], note=MISSING)
            return
        folder = Path(str(fleet.home.root), "bulk")
        folder.mkdir()
        fleet.env["PATH"] = f"{folder}:{fleet.env['PATH']}"
        fleet.boot(HOSTS)
        race = Race(fleet, folder / "target", hangar.runs(5, 1))
        yield from copies(race, sshd, folder)
        yield from output(race, sshd, folder)
        yield from logs(race, sshd, folder)
        yield from log_file(race, sshd)
    hangar.clear()


def copies(race: Race, sshd: Sshd, folder: Path) -> Iterator[Figure]:
    address = race.fleet.entry(race.fleet.agents["n00"])["addr"]
    peer_target = f"{sshd.destination}:{race.target}/"

    def copy(source: Path, via: str = address) -> Words:
        return ["copy", source, f"n00:{race.target}/", "--via", via, "--yes"]

    def scp(source: Path, port: int = sshd.port) -> Words:
        return ["scp", *sshd.options, "-P", str(port), source, peer_target]

    file = folder / "file"
    file.write_bytes(os.urandom(40 * 10**6))
    with delay_relay(int(address.rpartition(":")[2])) as agent_port, delay_relay(sshd.port) as sshd_port:
        far_copy = copy(file, f"127.0.0.1:{agent_port}")
        yield from race.figures("40 MB at a round trip of 100 ms", far_copy, scp(file, sshd_port), 1.2)

    with file.open("wb") as large:
        large.writelines(os.urandom(10**6) for _ in range(500))
    yield from race.figures("500 MB", copy(file), scp(file), 2)

    small = folder / "small"
    small.mkdir()
    for number in range(2000):
        (small / f"file-{number}").write_bytes(os.urandom(number))
    rsync: Words = ["rsync", "-r", "-e", shlex.join(_ssh(sshd)), small, peer_target]
    yield from race.figures("2,000 files", copy(small), rsync, 2)


def output(race: Race, sshd: Sshd, folder: Path) -> Iterator[Figure]:
    text = folder / "text"
    with text.open("w") as file:
        file.writelines(f"{LINE.format(number)}\n" for number in range(10**7, 11 * 10**6))
    run: Words = ["run", "n00", "--via", "n00", "--yes", "--", "cat", text]
    yield from race.figures("100 MB of output", run, [*_ssh(sshd), sshd.destination, "cat", text], 2)


def logs(race: Race, sshd: Sshd, folder: Path) -> Iterator[Figure]:
    journalctl = _write_journal(folder, 200_000)
    read = ["logs", "n00/journal", "--via", "n00", "--since", "1d"]
    peer: Words = [*_ssh(sshd), sshd.destination, journalctl, "--unit=shop", "--since=-1d"]
    yield from race.figures("200,000 log lines", read, peer, 2)

    hosts = ["-H", f"{sshd.destination}:{sshd.port}"] * HOSTS
    peer = ["parallel-ssh", "-i", "-x", shlex.join(sshd.options), *hosts, journalctl, "--grep=orders/12345"]
    yield from race.figures(f"a text in the journals of {HOSTS} hosts", ["search", "orders/12345"], peer, 2)


def log_file(race: Race, sshd: Sshd) -> Iterator[Figure]:
    """Has no limit, because `cat` neither dates nor masks the lines."""
    what = "200,000 lines of a log file"
    if not os.access(LOG_FOLDER, os.W_OK):
        yield Figure(what, "s", [], note=f"needs permission to write to {LOG_FOLDER}")
        return
    with tempfile.NamedTemporaryFile("w", dir=LOG_FOLDER, prefix="qd-bench-", suffix=".log") as file:
        began = datetime.now(UTC) - timedelta(hours=1)
        for number in range(200_000):
            moment = began + timedelta(milliseconds=10 * number)
            file.write(f"{moment.isoformat(timespec='milliseconds')} {LINE.format(number)}\n")
        file.flush()
        read = ["logs", f"n00:{file.name}", "--via", "n00", "--since", "1d"]
        yield from race.figures(what, read, [*_ssh(sshd), sshd.destination, "cat", file.name], None)


def _ssh(sshd: Sshd) -> list[str]:
    return ["ssh", *sshd.options, "-p", str(sshd.port)]


def _write_journal(folder: Path, lines: int) -> Path:
    """Writes a journal of shop.service, and returns the path of a `journalctl` that reads it."""
    first_us = time.time_ns() // 1000 - 1000 * lines
    fields = f"_BOOT_ID={uuid.uuid4().hex}\n_HOSTNAME=web-1\n_PID=812\nPRIORITY=6\n_TRANSPORT=stdout\n"
    fields += "_SYSTEMD_UNIT=shop.service\nSYSLOG_IDENTIFIER=shop\n"
    export = "".join(
        f"__REALTIME_TIMESTAMP={first_us + 1000 * number}\n__MONOTONIC_TIMESTAMP={1000 * number + 1}\n"
        f"{fields}MESSAGE={LINE.format(number)}\n\n"
        for number in range(lines)
    )
    journal = folder / "journal"
    journal.mkdir()
    writer = [JOURNAL_WRITER, f"--output={journal}/shop.journal", "-"]
    subprocess.run(writer, input=export.encode(), capture_output=True, check=True)
    program = folder / "journalctl"
    program.write_text(f'#!/bin/sh\nexec {shutil.which("journalctl")} --directory={journal} "$@"\n')
    program.chmod(0o755)
    return program
