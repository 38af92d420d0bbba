"""The demo's sample services: `sample_service.py NAME [--port PORT] [--upstream PORT]`.

Each does light, varied work: it hashes, keeps a cache, and fetches from its upstream over loopback. The log reports that
work. Only the standard library is used, so that a service starts fast and stays small.
"""

import argparse
import math
import mmap
import os
import random
import select
import socket
import sys
import time
import zlib
from pathlib import Path
from typing import NamedTuple

LOOPBACK = "127.0.0.1"
ROUND_S = 1.0
SLICES = 2
SURGE_CHANGE_CHANCE = 0.5
TIMEOUT_S = 2.0
SIZE_DIGITS_MAX = 4
MIB = 1 << 20
BLOCK = bytes(1 << 16)
VALID_SETTING = "currency"


class Workload(NamedTuple):
    """The peak load of a service, and the period over which its load rises and falls."""

    task: str
    cpu_ms: float
    cache_mib: int
    fetch_kib: int
    period_s: float
    burstiness: int = 1
    """Exponent applied to the sine wave that drives the load. A higher value gives shorter bursts."""


WORKLOADS = {
    "proxy": Workload("requests routed", 3, 4, 400, 70),
    "shop": Workload("pages rendered", 8, 24, 900, 85, 2),
    "payments": Workload("payments verified", 2, 4, 60, 45),
    "search": Workload("documents indexed", 4, 12, 200, 55, 3),
    "mailer": Workload("emails queued", 1, 2, 20, 40),
    "database": Workload("rows scanned", 18, 56, 0, 130),
    "files": Workload("blocks scrubbed", 4, 8, 0, 100, 4),
    "cache": Workload("objects refreshed", 6, 28, 600, 65),
    "archiver": Workload("chunks archived", 18, 16, 2500, 75, 8),
}


def notify(text: str) -> None:
    """Reports a state to the agent by systemd's notification protocol."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address.startswith("@"):
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as channel:
        try:
            channel.sendto(text.encode(), "\0" + address[1:])
        except OSError:
            return  # the agent is restarting


def config_error(name: str) -> str | None:
    """Returns the error in the service's optional configuration file, or None."""
    path = Path(f"{name}.conf")
    setting = path.read_text().partition(" ")[0] if path.exists() else ""
    if setting in ("", VALID_SETTING):
        return None
    return f'unknown setting "{setting}" in {path}:1'


def compute(cpu_ms: float) -> int:
    """Hashes data for `cpu_ms` of CPU time, and returns the number of blocks hashed."""
    deadline = time.process_time() + cpu_ms / 1000
    blocks = 0
    while time.process_time() < deadline:
        zlib.crc32(BLOCK)
        blocks += 1
    return blocks


def resize(cache: list[mmap.mmap], mib: int) -> None:
    """Grows or shrinks the cache to `mib` MiB.

    Uses mmap, because freed heap memory isn't returned to the kernel at once.
    """
    del cache[mib:]
    while len(cache) < mib:
        cache.append(mmap.mmap(-1, MIB, flags=mmap.MAP_PRIVATE | mmap.MAP_POPULATE))


# Payloads go through read(2) and write(2), because the kernel's I/O counters of a process omit send(2) and recv(2).


def fetch(port: int, kib: int) -> int:
    """Downloads `kib` KiB from the service at a loopback port, and returns the number of bytes received."""
    received = 0
    with socket.socket() as connection:
        connection.settimeout(TIMEOUT_S)
        connection.connect((LOOPBACK, port))
        connection.sendall(f"GET /?kib={kib} HTTP/1.0\r\n\r\n".encode())
        while select.select([connection], [], [], TIMEOUT_S)[0]:
            data = os.read(connection.fileno(), len(BLOCK))
            if not data:
                break
            received += len(data)
    return received


def respond(connection: socket.socket) -> None:
    """Responds to one HTTP request with a body of the requested size."""
    connection.settimeout(TIMEOUT_S)
    request = connection.recv(4096)
    if not request:
        return  # a TCP check
    _, _, query_value = request.partition(b"kib=")
    kib = query_value.partition(b" ")[0][:SIZE_DIGITS_MAX]
    remaining = 1024 * int(kib) if kib.isdigit() else 0
    connection.sendall(
        f"HTTP/1.1 200 OK\r\nContent-Length: {remaining}\r\nConnection: close\r\n\r\n".encode()
    )
    while remaining and select.select([], [connection], [], TIMEOUT_S)[1]:
        remaining -= os.write(connection.fileno(), BLOCK[:remaining])


def serve(listeners: list[socket.socket], duration_s: float) -> None:
    """Handles HTTP requests on `listeners` for `duration_s`."""
    deadline = time.monotonic() + duration_s
    while (remaining_s := deadline - time.monotonic()) > 0:
        readable, _, _ = select.select(listeners, [], [], remaining_s)
        for listener in readable:
            try:
                connection, _ = listener.accept()
                with connection:
                    respond(connection)
            except OSError as error:
                print(f"WARN request aborted: {error}", flush=True)


def work(workload: Workload, load: float, listeners: list[socket.socket], upstream: int | None) -> str:
    """Does one round of work at a load from 0 to 1, and returns its log line."""
    blocks = 0
    for _ in range(SLICES):  # spreads the work, so that a short CPU sample sees its share
        serve(listeners, ROUND_S / SLICES)
        blocks += compute(workload.cpu_ms * load / SLICES)
    summary = f"{blocks} {workload.task}"
    if upstream is not None:
        try:
            received_bytes = fetch(upstream, round(workload.fetch_kib * load))
            summary += f", {received_bytes // 1024} KiB fetched"
        except OSError as error:
            return f"WARN upstream {LOOPBACK}:{upstream}: {error.strerror or error}"
    return f"INFO {summary}"


def main() -> int:
    """Runs until the service is stopped, or its configuration is invalid."""
    parser = argparse.ArgumentParser()
    parser.add_argument("name", choices=WORKLOADS)
    parser.add_argument("--port", type=int)
    parser.add_argument("--upstream", type=int)
    args = parser.parse_args()

    workload = WORKLOADS[args.name]
    print(f"INFO starting {args.name}", flush=True)
    listeners = []
    if args.port is not None and config_error(args.name) is None:
        # Replicas share the port, so the kernel balances their load.
        listeners.append(socket.create_server((LOOPBACK, args.port), reuse_port=True))
        notify(f"STATUS=listening on {LOOPBACK}:{args.port}")

    cache: list[mmap.mmap] = []
    phase = random.uniform(0, math.tau)
    surge = 1.0
    while (error := config_error(args.name)) is None:
        wave = (1 + math.sin(phase + math.tau * time.monotonic() / workload.period_s)) / 2
        if random.random() < SURGE_CHANGE_CHANCE:
            surge = random.uniform(0.2, 1.5)
        load = (0.15 + 0.85 * wave**workload.burstiness) * surge
        resize(cache, round(workload.cache_mib * (0.4 + 0.6 * wave)))
        print(work(workload, load, listeners, args.upstream), flush=True)
    print(f"ERROR {error}", flush=True)
    return 1


if __name__ == "__main__":
    sys.exit(main())
