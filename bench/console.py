"""Time until `qd` has painted its first lines, its first full screen, and the fleet, at 80×24 and 160×45."""

import codecs
import contextlib
import fcntl
import os
import pty
import re
import select
import signal
import struct
import subprocess
import termios
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from agent.system.home import Home
from bench.figures import Figure
from bench.fleet import BIN, Fleet, Hangar, end, environment

QD = (str(BIN / "qd"),)
BAR_MS = 400.0
LIMIT_S = 15.0
SIZES = ((80, 24), (160, 45))
SEQUENCE = re.compile(
    rb"\x1b\[(?P<args>[0-9;?<>=]*)(?P<final>[@-~])|\x1b\][^\x07\x1b]*(?:\x07|\x1b\\)|\x1b[PX^_].*?\x1b\\|\x1b[^\[]"
    rb"|(?P<control>[\x00-\x1a\x1c-\x1f])|(?P<text>[^\x00-\x1f]+)",
    re.DOTALL,
)


def measure(hangar: Hangar) -> Iterator[Figure]:
    fleet = hangar.empty()
    agent, *_ = fleet.boot(3)
    for columns, rows in SIZES:
        seen = [
            first_paint(fleet, ["--via", agent.name], columns, rows, agent.name)
            for _ in range(hangar.runs(7, 2))
        ]
        yield from _figures(f"{columns}×{rows}, attached", seen)
    seen = [first_paint(fleet, [], *SIZES[0], agent.name) for _ in range(hangar.runs(5, 1))]
    yield from _figures("80×24, with a node of its own", seen)


def _figures(how: str, seen: Sequence[tuple[float, float, float | None]]) -> Iterator[Figure]:
    first, full, shown = ([1000 * at for at in each if at is not None] for each in zip(*seen, strict=True))
    yield Figure(f"console: first lines, {how}", "ms", first, BAR_MS)
    yield Figure(f"console: first full screen, {how}", "ms", full)
    yield Figure(f"console: shows the fleet, {how}", "ms", shown)


class Screen:
    """A minimal terminal emulator that knows the content of each cell."""

    def __init__(self, columns: int, rows: int) -> None:
        self.columns, self.rows = columns, rows
        self.cells = [[""] * columns for _ in range(rows)]
        self.row = self.column = 0
        self._rest = b""
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")  # a read may end inside a character

    def feed(self, data: bytes) -> None:
        data = self._rest + data
        self._rest = b""
        if (last := data.rfind(b"\x1b")) >= 0 and not SEQUENCE.match(data, last):
            data, self._rest = data[:last], data[last:]
        for found in SEQUENCE.finditer(data):
            if (text := found["text"]) is not None:
                self._write(self._decoder.decode(text))
            elif found["control"] == b"\n":
                self.row = min(self.row + 1, self.rows - 1)
            elif found["control"] == b"\r":
                self.column = 0
            elif found["final"] is not None:
                self._command(found["final"], found["args"])

    def _command(self, final: bytes, args: bytes) -> None:
        if args[:1] in (b"?", b"<", b">", b"="):
            return
        numbers = [int(n) if n else 1 for n in args.split(b";")] if args else [1]
        if final in b"Hf":
            self.row = min(numbers[0], self.rows) - 1
            self.column = (numbers[1] if len(numbers) > 1 else 1) - 1
        elif final == b"C":
            self.column += numbers[0]
        elif final == b"B":
            self.row = min(self.row + numbers[0], self.rows - 1)
        elif final == b"G":
            self.column = numbers[0] - 1

    def _write(self, text: str) -> None:
        for character in text:
            if self.column < self.columns:
                self.cells[self.row][self.column] = character
            self.column += 1

    @property
    def full(self) -> bool:
        """Returns True if every row was painted and the first and last ones have text."""
        return all(any(row) for row in self.cells) and all(
            "".join(self.cells[k]).strip() for k in (0, self.rows - 1)
        )

    @property
    def text(self) -> str:
        return "\n".join("".join(cell or " " for cell in row) for row in self.cells)


def on_terminal(
    home: Path, words: list[str], columns: int, rows: int, program: Sequence[str] = QD
) -> contextlib.AbstractContextManager[tuple[subprocess.Popen[bytes], int]]:
    """Starts a console and yields it with the other end of its terminal."""
    return in_terminal([*program, "console", "--home", str(home), *words], home, columns, rows)


@contextlib.contextmanager
def in_terminal(
    argv: Sequence[str], home: Path, columns: int, rows: int
) -> Iterator[tuple[subprocess.Popen[bytes], int]]:
    """Starts any program and yields it with the other end of its terminal."""
    env = environment(Home.open(home)) | {
        "TERM": "xterm-256color",
        "COLORTERM": "truecolor",
        "LANG": "C.UTF-8",
    }
    main, side = pty.openpty()
    fcntl.ioctl(side, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))
    process = subprocess.Popen(
        argv,
        stdin=side,
        stdout=side,
        stderr=side,
        env=env,
        start_new_session=True,
    )
    os.close(side)
    try:
        yield process, main
    finally:
        _leave(process, main)


def first_paint(
    fleet: Fleet, words: list[str], columns: int, rows: int, wanted: str, program: Sequence[str] = QD
) -> tuple[float, float, float | None]:
    """Returns the seconds from the start of `qd` to its first lines, its first full screen, and the screen with the
    node `wanted`."""
    screen = Screen(columns, rows)
    first: float | None = None
    painted: float | None = None
    assert fleet.home.root is not None
    began = time.monotonic()
    with on_terminal(fleet.home.root, words, columns, rows, program) as (_, main):
        while time.monotonic() - began < LIMIT_S:
            if not select.select([main], [], [], 0.5)[0]:
                continue
            try:
                data = os.read(main, 1 << 16)
            except OSError:
                break
            at = time.monotonic() - began
            screen.feed(data)
            if first is None and screen.text.strip():
                first = at
            if painted is None and screen.full:
                painted = at
            if first is not None and painted is not None and wanted in screen.text:
                return first, painted, at
    if first is None or painted is None:
        raise RuntimeError(f"no full screen in {LIMIT_S} s; it shows:\n{screen.text.rstrip()}")
    return first, painted, None


def _leave(process: subprocess.Popen[bytes], main: int) -> None:
    """Closes the terminal, which ends the console and its own node."""
    with contextlib.suppress(ProcessLookupError):
        process.send_signal(signal.SIGTERM)
    until = time.monotonic() + 5
    while process.poll() is None and time.monotonic() < until:
        with contextlib.suppress(OSError):
            if select.select([main], [], [], 0.05)[0]:
                os.read(main, 1 << 16)
    end([process], 1)
    os.close(main)
