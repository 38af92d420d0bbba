"""Records the manual's pictures and animation from the real demo: `make screens`, or `python docs/screens.py [DIR]`.

Needs tmux and the font DejaVu Sans Mono. Most of the three minutes pass while the charts fill.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from PIL import Image  # noqa: E402

from docs.screen_image import draw_screen  # noqa: E402
from tests.fleet.terminal import Terminal  # noqa: E402

COLUMNS = 150
ROWS = 44
HISTORY_S = 120.0
"""Wait after the notification. The recording has to end before the demo's incident does."""
TIME_LAPSE_FRAMES = 8
SETTLE_S = 2.0


class Recorder:
    """Collects screens of a terminal as pictures and as frames of an animation."""

    def __init__(self, terminal: Terminal, folder: Path) -> None:
        self.terminal = terminal
        self._folder = folder
        self._frames: list[Image.Image] = []
        self._durations_ms: list[int] = []

    def capture(self, duration_ms: int = 2500, picture: str | None = None) -> None:
        """Adds the screen to the animation once it has loaded, and saves it if `picture` names it."""
        time.sleep(SETTLE_S)
        self.terminal.shows_not("Loading")
        image = draw_screen(self.terminal.coloured_screen, COLUMNS, ROWS)
        self._frames.append(image)
        self._durations_ms.append(duration_ms)
        if picture is not None:
            _with_shared_palette([image])[0].save(self._folder / f"{picture}.png", optimize=True)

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


def record(recorder: Recorder, history_s: float) -> None:
    """Watches the incident, looks for its cause, and drains a host."""
    terminal = recorder.terminal
    terminal.shows("Notification received")
    terminal.keys("g")
    recorder.capture(3500)
    terminal.keys("Escape")
    for _ in range(TIME_LAPSE_FRAMES):
        time.sleep(max(0.0, history_s / TIME_LAPSE_FRAMES - SETTLE_S))
        recorder.capture(300)
    terminal.shows_not("Notification received")
    recorder.capture(picture="fleet")
    terminal.keys("Enter")
    recorder.capture(3500, "host")
    terminal.keys("4")
    recorder.capture(picture="services")
    terminal.keys("l")
    terminal.shows("payments verified")
    recorder.capture(picture="logs")
    terminal.keys("1", "/", "web-2", "Enter", "d")
    terminal.shows("Deadline")
    recorder.capture()
    terminal.keys("Enter")
    terminal.shows("Demo 3/7")
    terminal.keys("Escape", "2")
    recorder.capture(3500, "map")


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
    with Terminal([sys.executable, str(ROOT / "demo_fleet.py")], env, COLUMNS, ROWS) as terminal:
        recorder = Recorder(terminal, args.folder)
        record(recorder, args.history)
    recorder.save_animation()
    for path in sorted(args.folder.iterdir()):
        print(f"{path}: {path.stat().st_size // 1024} KiB")


if __name__ == "__main__":
    main()
