"""Copies text to the user's clipboard through the terminal."""

import logging
import os
import subprocess

lazy from textual.app import App

logger = logging.getLogger(__name__)

TMUX_TIMEOUT_S = 2.0
TMUX = ("tmux", "load-buffer", "-w", "-")
"""Sets the outer terminal's clipboard even if tmux blocks OSC 52. `-w` needs tmux 3.2."""
SETTING = "`set -g set-clipboard on` in ~/.tmux.conf"


def copy(app: App[int], text: str) -> str:
    """Copies `text` to the clipboard, and returns a status message.

    Success may be unknown, because terminals don't acknowledge the escape sequence for copying (OSC 52).
    """
    in_local_tmux = bool(os.environ.get("TMUX"))
    if in_local_tmux and _copy_with_tmux(text):
        return "copied"
    app.copy_to_clipboard(text)
    if in_local_tmux:
        return f"copied, if tmux has {SETTING}"
    ssh_client_in_tmux = os.environ.get("TERM", "").startswith(("tmux", "screen"))
    if ssh_client_in_tmux:
        return f"copied, if your tmux has {SETTING}"
    return "copied, if your terminal supports OSC 52"


def _copy_with_tmux(text: str) -> bool:
    try:
        subprocess.run(TMUX, input=text.encode(), capture_output=True, timeout=TMUX_TIMEOUT_S, check=True)
    except (OSError, subprocess.SubprocessError) as error:
        logger.debug("tmux didn't copy; falling back to OSC 52: %s", error)
        return False
    return True
