"""The clock of a fleet whose nights pass at once."""

import contextlib
import os
import struct
import time
from pathlib import Path

from tests.fleet.harness import ROOT

DAY_S = 86_400


class Clock:
    """Begins more than `days` ago, so that the time of a new file is ahead of it and never looks old. Processes with `env`
    follow it."""

    def __init__(self, file: Path, days: int) -> None:
        self._file, self._behind_s, self._skipped_s = file, (days + 2) * DAY_S, 0
        self.env = {"MONTH_CLOCK": str(file), "PYTHONPATH": f"{Path(__file__).with_name('site')}:{ROOT}"}
        file.touch()
        self._publish()

    def now_ms(self) -> int:
        return round((time.time() - self._behind_s + self._skipped_s) * 1000)

    def skip(self, seconds: int, folder: Path) -> None:
        """Dates the files that were written below `folder` today, and moves all clocks ahead."""
        today_s = self.now_ms() / 1000
        for parent, _, names in os.walk(folder):
            for path in (Path(parent, name) for name in names):
                with contextlib.suppress(FileNotFoundError):
                    if path.stat().st_mtime > today_s:
                        os.utime(path, (today_s, today_s))
        self._skipped_s += seconds
        self._publish()

    def _publish(self) -> None:
        with self._file.open("r+b") as file:
            file.write(struct.pack("2q", self._skipped_s - self._behind_s, self._skipped_s))
