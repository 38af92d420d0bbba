"""Records the manual's pictures and animation from the real demo: `make screens`, or `python docs/screens.py [DIR]`.

Needs tmux and the font DejaVu Sans Mono. Takes about five minutes, and works best on an idle machine.
"""

import argparse
import os
import re
import sys
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from PIL import Image  # noqa: E402
from rich.style import Style  # noqa: E402

from docs.screen_image import HEIGHT, draw_screen  # noqa: E402
from tests.fleet.terminal import Terminal  # noqa: E402

COLUMNS = 150
ROWS = 44
SHORT_LIST_ROWS = 32
HISTORY_S = 90.0
"""How long the fleet stays healthy, so that its charts fill."""
HEALTHY_SCREENS_S = 25.0
"""Time for recording the healthy fleet, before the incident starts."""
SETTLE_S = 2.0
NOTIFICATION = "Notification received"
TOUR_HINT = re.compile(r"Demo \d/\d")
CAPTION_STYLE = Style(color="#10141a", bgcolor="#d7dce4", bold=True)


class Recorder:
    """Collects screens of a terminal as pictures and as frames of an animation."""

    def __init__(self, terminal: Terminal, folder: Path) -> None:
        self.terminal = terminal
        self._folder = folder
        self._frames: list[Image.Image] = []
        self._durations_ms: list[int] = []

    def _settled_screen(self) -> str:
        time.sleep(SETTLE_S)
        self.terminal.shows_not("Loading")
        return self.terminal.coloured_screen

    def save_picture(self, name: str, rows: int = ROWS) -> None:
        self.terminal.resize(COLUMNS, rows)
        image = draw_screen(self._settled_screen(), COLUMNS, rows)
        self.terminal.resize(COLUMNS, ROWS)
        _with_shared_palette([image])[0].save(self._folder / f"{name}.png", optimize=True)

    def add_frame(self, caption: str, duration_ms: int = 3000) -> None:
        """Adds the screen to the animation, with a caption on top and without the hint of the demo's tour."""
        screen = self._settled_screen()
        image = draw_screen(screen, COLUMNS, ROWS)
        hint_row = next(row for row, line in enumerate(screen.splitlines()) if TOUR_HINT.search(line))
        # Moving the upper rows down covers the hint, and makes room for the caption.
        image.paste(image.crop((0, 0, image.width, hint_row * HEIGHT)), (0, HEIGHT))
        image.paste(draw_screen(CAPTION_STYLE.render(caption.center(COLUMNS)), COLUMNS, 1))
        self._frames.append(image)
        self._durations_ms.append(duration_ms)

    def save_animation(self) -> None:
        first, *others = _with_shared_palette(self._frames)
        path = self._folder / "demo.gif"
        first.save(
            path, save_all=True, append_images=others, duration=self._durations_ms, loop=0, optimize=True
        )


def _with_shared_palette(images: list[Image.Image]) -> list[Image.Image]:
    """Reduces images to one palette, so that an animation stores only the pixels that change."""
    width, height = images[0].size
    sheet = Image.new("RGB", (width, height * len(images)))
    for index, image in enumerate(images):
        sheet.paste(image, (0, index * height))
    sheet = sheet.quantize(255, Image.Quantize.FASTOCTREE)
    return [sheet.crop((0, top, width, top + height)) for top in range(0, sheet.height, height)]


def record_healthy_fleet(recorder: Recorder, history_s: float) -> None:
    terminal = recorder.terminal
    terminal.shows("web-1", "edge-2")
    time.sleep(history_s)
    terminal.shows("All healthy")
    recorder.add_frame("1/5  A healthy fleet")
    terminal.keys("2")
    terminal.shows("builds fresh")
    recorder.add_frame("1/5  A healthy fleet: the hosts monitor each other, without a server", 2500)
    terminal.keys("7")
    terminal.shows("Fullest disk")
    recorder.save_picture("disks")
    terminal.keys("8")
    terminal.shows("libssl3")
    recorder.save_picture("patches", SHORT_LIST_ROWS)
    terminal.keys("1")


def record_failure(recorder: Recorder) -> None:
    terminal = recorder.terminal
    terminal.shows(NOTIFICATION)
    terminal.keys("g")
    recorder.add_frame("2/5  The failure: payments crashes on web-1, and you are notified", 4000)
    terminal.keys("Escape")
    terminal.shows_not(NOTIFICATION)
    recorder.save_picture("fleet")
    terminal.keys("2")
    terminal.shows("builds fresh")
    recorder.save_picture("map")
    terminal.keys("6")
    terminal.shows("STATE CHANGES")
    recorder.add_frame("2/5  The failure: the checkout is down", 2500)
    recorder.save_picture("checks", SHORT_LIST_ROWS)


def _wait_for_log(terminal: Terminal) -> None:
    """Waits until the log, which loads from its oldest line, has reached the crash loop."""
    terminal.until(lambda screen: screen.count("INFO starting payments") > 1, "shows the restarts")


def record_cause(recorder: Recorder) -> None:
    terminal = recorder.terminal
    terminal.keys("1", "g", "Enter")
    _wait_for_log(terminal)
    recorder.save_picture("host")
    recorder.add_frame("3/5  The cause: the host's page has the error", 3500)
    terminal.keys("4")
    terminal.shows("RESTARTS")
    _wait_for_log(terminal)
    recorder.save_picture("services")
    terminal.keys("l")
    terminal.shows("LEVEL")
    _wait_for_log(terminal)
    recorder.save_picture("logs")
    recorder.add_frame("3/5  The cause: the log shows a typo in payments.conf")


def record_fix(recorder: Recorder) -> None:
    terminal = recorder.terminal
    terminal.keys("1", "g", "$", "sed -i s/curency/currency/ payments.conf", "Enter")
    terminal.shows("to confirm")
    recorder.add_frame("4/5  The fix: correct the file from the console", 3500)
    terminal.keys("Enter")
    terminal.shows("$ sed")
    time.sleep(SETTLE_S)
    terminal.keys("4", "g", "r")
    terminal.shows("to confirm")
    recorder.add_frame("4/5  The fix: restart the service", 2500)
    terminal.keys("Enter")
    terminal.shows_not("to confirm")
    terminal.keys("1")
    terminal.shows("All healthy", "over:")
    recorder.add_frame("5/5  Recovered", 4000)


def demo_argv(incident_after_s: float) -> list[str]:
    """Returns the command line of a demo whose incident starts later than usual."""
    program = (
        f"import sys; sys.path.insert(0, {str(ROOT)!r})\n"
        "import demo_fleet, tui.demo.activity\n"
        f"tui.demo.activity.FIRST_INCIDENT_S = {incident_after_s}\n"
        "sys.exit(demo_fleet.main())"
    )
    return [sys.executable, "-c", program]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", nargs="?", type=Path, default=ROOT / "docs" / "screens")
    parser.add_argument("--history", type=float, default=HISTORY_S, help="seconds for the charts to fill")
    args = parser.parse_args()
    args.folder.mkdir(parents=True, exist_ok=True)
    draw_screen("a", 1, 1)  # a missing font fails now, and not after the wait
    env = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("QD_", "NO_COLOR", "COLORFGBG"))
    }
    with Terminal(demo_argv(args.history + HEALTHY_SCREENS_S), env, COLUMNS, ROWS) as terminal:
        recorder = Recorder(terminal, args.folder)
        record_healthy_fleet(recorder, args.history)
        record_failure(recorder)
        record_cause(recorder)
        record_fix(recorder)
    recorder.save_animation()
    for path in sorted(args.folder.iterdir()):
        print(f"{path}: {path.stat().st_size // 1024} KiB")


if __name__ == "__main__":
    main()
