"""Runs a command in a real terminal: a tmux server of its own, which a test types into and reads."""

import os
import shlex
import subprocess
import uuid
from collections.abc import Callable

from tests.needs import need
from tests.waiting import wait_until


class Terminal:
    """A window of `columns` × `rows` that runs one command. Use as a context manager."""

    def __init__(self, argv: list[str], env: dict[str, str], columns: int = 160, rows: int = 45) -> None:
        need("tmux")
        self._server = f"qd-test-{os.getpid()}-{uuid.uuid4().hex[:6]}"
        self._argv, self._env = argv, env
        self.columns, self.rows = columns, rows

    def _tmux(self, *words: str) -> str:
        done = subprocess.run(
            ["tmux", "-L", self._server, *words], capture_output=True, text=True, timeout=60
        )
        return done.stdout

    def __enter__(self) -> Terminal:
        words = " ".join(shlex.quote(word) for word in self._argv)
        command = f"{words}; echo LEFT $?; exec sleep 1000"
        env = {**self._env, "TERM": "xterm-256color", "COLORTERM": "truecolor", "LC_ALL": "C.UTF-8"}
        for name in (
            "COLUMNS",
            "LINES",
        ):  # a worker of pytest-xdist has them, and they win over the window's size
            env.pop(name, None)
        size = ["-x", str(self.columns), "-y", str(self.rows)]
        argv = ["tmux", "-L", self._server, "-f", "/dev/null", "new-session", "-d", *size, command]
        subprocess.run(argv, env=env, check=True, timeout=60)
        return self

    def __exit__(self, *_: object) -> None:
        self._tmux("kill-server")

    @property
    def screen(self) -> str:
        """Returns the text on the screen now."""
        return self._tmux("capture-pane", "-p")

    @property
    def coloured_screen(self) -> str:
        """Returns the screen with its colours as ANSI sequences."""
        return self._tmux("capture-pane", "-epN")

    @property
    def pid(self) -> int:
        """Returns the pid of the shell that runs the command."""
        return int(self._tmux("display", "-p", "#{pane_pid}"))

    def keys(self, *keys: str) -> None:
        """Types keys by tmux's names (`Enter`, `Escape`, `x`)."""
        for key in keys:
            self._tmux("send-keys", key)

    def resize(self, columns: int, rows: int) -> None:
        """Changes the size of the window."""
        self.columns, self.rows = columns, rows
        self._tmux("resize-window", "-x", str(columns), "-y", str(rows))

    def shows(self, *texts: str, timeout_s: float = 120.0) -> str:
        """Waits until all these texts are on the screen. Returns the screen."""
        return self.until(lambda screen: all(text in screen for text in texts), f"shows {texts}", timeout_s)

    def shows_not(self, text: str, timeout_s: float = 120.0) -> str:
        """Waits until this text is no longer on the screen. Returns the screen."""
        return self.until(lambda screen: text not in screen, f"no longer shows {text!r}", timeout_s)

    def until(self, condition: Callable[[str], bool], what: str, timeout_s: float = 120.0) -> str:
        """Waits until the screen meets a condition, which `what` describes. Returns the screen."""
        screen = ""

        def is_met() -> bool:
            nonlocal screen
            screen = self.screen  # starts tmux
            return condition(screen)

        wait_until(is_met, lambda: f"the screen {what}:\n{screen}", timeout_s, step_s=0.15, pause_factor=0)
        return screen
