"""Cost of 500 checks a minute on each of three hosts, beyond that of the same hosts with alerts and no checks."""

import asyncio
import json
import random
import ssl
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from agent.checks import day_archive
from agent.checks.check_files import ARCHIVE, WHOLE, CheckFiles
from agent.checks.check_node import Stored
from agent.checks.history import History
from agent.protocol.lists.checks import RETENTION_DAYS
from bench.figures import Figure
from bench.fleet import BIN, Fleet, Hangar, environment
from bench.idle import memory_mb
from discovery.time_units import DAY_MS, HOUR_MS, MINUTE_MS
from tests.certificates import self_signed
from tests.fleet.web_site import WebSite

CHECKS, HOSTS = 500, 3
BAR_CPU, BAR_MB = 2.0, 10.0
PERIOD_S = 60.0
ALERTS = '[[alert]]\nname = "check failed"\nto = []\n[[alert]]\nname = "certificate expires"\nto = []\n'


def measure(hangar: Hangar) -> Iterator[Figure]:
    """Each host probes each check. The server runs in this process."""
    yield _archive_size()
    for scheme in ("http", "https")[: hangar.runs(2, 1)]:
        hangar.clear()
        with Fleet() as fleet:
            tls = _trusted_server(fleet) if scheme == "https" else None
            fleet.boot(HOSTS)
            with WebSite(tls=tls) as site:
                yield from _measure(
                    fleet, site, f"{CHECKS} {scheme} checks a minute, on each of {HOSTS} hosts"
                )


def _archive_size() -> Figure:
    """Measures the file of daily summaries. Each check has a random outage every day, which compresses badly."""
    rng = random.Random(0)

    def random_day(number: int) -> day_archive.ArchivedDay:
        down_ms = rng.randrange(HOUR_MS)
        partial_ms = rng.randrange(120_000)
        monitored_ms = DAY_MS - rng.randrange(MINUTE_MS)
        up_ms = monitored_ms - down_ms - partial_ms
        return day_archive.ArchivedDay(20_000 + number, HOSTS * monitored_ms, up_ms, partial_ms, down_ms)

    stored = Stored()
    for number in range(CHECKS):
        archive = day_archive.pack(map(random_day, range(RETENTION_DAYS)))
        stored.histories[f"c{number}"] = History(0, 0, archive=archive)
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(CheckFiles(Path(folder)).write(WHOLE, stored))
        size = Path(folder, ARCHIVE).stat().st_size
    return Figure(f"{RETENTION_DAYS} daily summaries of {CHECKS} checks: disk space", "MB", [size / 1e6])


def _trusted_server(fleet: Fleet) -> ssl.SSLContext:
    """Returns the context of a server that agents which start now trust, beside the host's usual authorities."""
    folder = Path(str(fleet.home.root))
    certificate, key = self_signed(folder, "localhost")
    usual = ssl.get_default_verify_paths().cafile
    (folder / "roots.pem").write_bytes(
        certificate.read_bytes() + (Path(usual).read_bytes() if usual else b"")
    )
    fleet.env["CURL_CA_BUNDLE"] = str(folder / "roots.pem")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    return context


def _measure(fleet: Fleet, site: WebSite, what: str) -> Iterator[Figure]:
    pids, url = [agent.pid for agent in fleet.running()], site.url.replace("127.0.0.1", "localhost")
    _apply(fleet, ALERTS)
    time.sleep(8)
    idle_cpu, idle_mb = _cpu(pids, 10.0), list(map(memory_mb, pids))
    _apply(fleet, ALERTS + "".join(f'[[check]]\nname = "c{n}"\nurl = "{url}/{n}"\n' for n in range(CHECKS)))
    time.sleep(2 * PERIOD_S)
    asked = site.requests.total()
    cpu = _cpu(pids, PERIOD_S)
    requests = site.requests.total() - asked
    memory = list(zip(map(memory_mb, pids), idle_mb, strict=True))
    up = sum(row["state"] == "up" for row in json.loads(_qd(fleet, "checks", "--json")))
    if up < CHECKS:
        raise RuntimeError(f"{what}: only {up} checks are up, so their cost says nothing")
    note = f"{requests:,} requests in that minute; {ssl.OPENSSL_VERSION}"
    more_cpu = [now - before for now, before in zip(cpu, idle_cpu, strict=True)]
    yield Figure(f"{what}: processor time", "% of a core", more_cpu, BAR_CPU, note=note)
    for key, name in (("Rss", "RSS"), ("Anonymous", "memory not from files")):
        yield Figure(f"{what}: {name}", "MB", [now[key] - before[key] for now, before in memory], BAR_MB)


def _cpu(pids: list[int], window_s: float) -> list[float]:
    """Returns the processor time of each process in percent. It includes threads that have ended, as lookups do."""
    before, began = [_seconds(pid) for pid in pids], time.monotonic()
    time.sleep(window_s)
    return [
        100 * (_seconds(pid) - had) / (time.monotonic() - began)
        for pid, had in zip(pids, before, strict=True)
    ]


def _seconds(pid: int) -> float:
    return time.clock_gettime((~pid << 3) | 2)  # the clock that clock_getcpuclockid(3) returns


def _apply(fleet: Fleet, text: str) -> None:
    spec = Path(str(fleet.home.root), "spec.toml")
    spec.write_text(text)
    _qd(fleet, "apply", str(spec), "--yes")


def _qd(fleet: Fleet, *words: str) -> bytes:
    argv = [str(BIN / "qd"), *words, "--home", str(fleet.home.root)]
    return subprocess.run(argv, env=environment(fleet.home), check=True, capture_output=True).stdout
