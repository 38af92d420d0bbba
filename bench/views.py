"""The console of a large mesh in a real terminal of 160×45: cost of a frame, a key and a change of view."""

import asyncio
import contextlib
import os
import select
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import psutil

from bench.console import Screen, on_terminal
from bench.figures import Figure
from bench.fleet import BIN, Hangar, end
from tests.agent.mesh.network.fake_members import fake_mesh

SIZES = (1_000, 5_000)
VIEWS = "1234567890"
WINDOW_S = 10.0
FRAMES_A_SECOND = 10
KEYS = 30
BURST_GAP_S = 0.03
"""Longer than a frame of Textual, so that a deferred repaint belongs to the same burst."""
REST_S = 2.0
QUIET_S = 0.12
"""A change of view counts as painted after this long without output."""


def measure(hangar: Hangar) -> Iterator[Figure]:
    for size in SIZES[:1] if hangar.quick else SIZES:
        with (
            tempfile.TemporaryDirectory() as place,
            _mesh(place, size, changing=False),
            _console(place) as seen,
        ):
            yield Figure(
                f"console of {size:,} nodes, only looked at: processor time",
                "% of a core",
                [seen.busy()],
                3.0,
            )
            yield Figure(
                f"{size:,} nodes: a key → the screen", "ms", [seen.key(b"j") for _ in range(KEYS)], 50.0
            )
            for view in VIEWS:
                took = [seen.view(view.encode()) for _ in range(3)]
                yield Figure(f"{size:,} nodes: view {view} → painted", "ms", took)
        with (
            tempfile.TemporaryDirectory() as place,
            _mesh(place, size, changing=True),
        ):
            with _console(place) as seen:
                busy = seen.busy()
            yield Figure(
                f"{size:,} nodes, each with another load every second: processor time", "% of a core", [busy]
            )
            notes = Path(place, "held")
            with _console(place, sys.executable, "-m", "bench.held", str(notes)) as seen:
                notes.write_text("")
                seen.busy()
                held = [float(line) for line in notes.read_text().split()]
            yield Figure(f"{size:,} nodes: the longest turn of the event loop, each second", "ms", held, 16.0)


class Seen:
    """A console and the content of its terminal."""

    def __init__(self, process: subprocess.Popen[bytes], main: int, lines: int = 45) -> None:
        self.terminal, self._process = main, psutil.Process(process.pid)
        self.screen = Screen(160, lines)

    def until(self, text: str, within_s: float = 60.0) -> None:
        """Reads until the text is on the screen."""
        self.until_any([text], within_s)

    def until_any(self, texts: list[str], within_s: float = 60.0) -> None:
        limit = time.monotonic() + within_s
        while not any(text in self.screen.text for text in texts):
            if time.monotonic() > limit:
                raise RuntimeError(f"no {texts} in {within_s:g} s; it shows:\n{self.screen.text.rstrip()}")
            self.read(0.5)

    def read(self, patience_s: float) -> bool:
        """Reads the next output. Returns False if none came in time."""
        if not select.select([self.terminal], [], [], patience_s)[0]:
            return False
        self.screen.feed(os.read(self.terminal, 1 << 16))
        return True

    def read_burst(self, timeout_s: float) -> float:
        """Reads until the output pauses, and returns when its last byte arrived. Parsing is not part of that time."""
        data = b""
        arrived_at = time.monotonic()
        while select.select([self.terminal], [], [], BURST_GAP_S if data else timeout_s)[0]:
            data += os.read(self.terminal, 1 << 16)
            arrived_at = time.monotonic()
        self.screen.feed(data)
        return arrived_at

    def read_for(self, duration_s: float) -> None:
        deadline = time.monotonic() + duration_s
        while time.monotonic() < deadline:
            self.read(max(0.0, deadline - time.monotonic()))

    def busy(self, window_s: float = WINDOW_S) -> float:
        """Returns the processor use in percent while somebody only watches."""
        before, began = self._used_s(), time.monotonic()
        self.read_for(window_s)
        return 100 * (self._used_s() - before) / (time.monotonic() - began)

    def _used_s(self) -> float:
        spent = self._process.cpu_times()
        return float(spent.user + spent.system)

    def key(self, key: bytes) -> float:
        """Returns the milliseconds from a key to the first output."""
        self.rest()
        began = time.monotonic()
        os.write(self.terminal, key)
        self.read(5.0)
        return 1000 * (time.monotonic() - began)

    def view(self, key: bytes) -> float:
        """Returns the milliseconds from a view's key, pressed in another view, to the end of its painting."""
        self.key(b"2" if key == b"1" else b"1")
        first_ms = self.key(key)
        return first_ms + 1000 * self.rest()

    def rest(self) -> float:
        """Reads until nothing is painted any more, REST_S at most, and returns the time of painting."""
        began = last = time.monotonic()
        while last < began + REST_S and self.read(QUIET_S):
            last = time.monotonic()
        return last - began


@contextlib.contextmanager
def _console(home: str, *program: str) -> Iterator[Seen]:
    with on_terminal(Path(home), ["--via", "me"], 160, 45, program or (str(BIN / "qd"),)) as (process, main):
        seen = Seen(process, main)
        seen.until("n1")
        seen.busy(3.0)
        yield seen


@contextlib.contextmanager
def _mesh(home: str, size: int, *, changing: bool) -> Iterator[None]:
    """Starts a process with one real agent among simulated members whose loads change all the time."""
    argv = [sys.executable, "-m", "bench.views", home, str(size), str(int(changing))]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        assert process.stdout is not None
        try:
            if process.stdout.readline() != b"ready\n":
                raise RuntimeError(f"no mesh of {size} nodes; it ended with {process.wait()}")
            yield
        finally:
            end([process], 5)


async def _play(home: Path, size: int, changing: bool) -> None:
    ended = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, ended.set)
    async with fake_mesh(home, size) as there:
        print("ready", flush=True)
        while not ended.is_set():
            for _ in range(size // FRAMES_A_SECOND if changing else 0):
                there.load()
            await asyncio.sleep(1 / FRAMES_A_SECOND)


if __name__ == "__main__":
    asyncio.run(_play(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3] == "1"))
