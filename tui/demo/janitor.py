"""Cleans up after a demo that was killed, and so couldn't stop its agents or delete its temporary folder."""

import logging
import subprocess

from discovery.error_log import log_and_ignore

logger = logging.getLogger(__name__)

SCRIPT = """trap '' INT TERM HUP
while read -r pid; do pids="$pids $pid"; done
for p in $pids; do kill -CONT "$p"; done 2>/dev/null
sleep 3
for p in $pids; do kill -KILL "$p"; done 2>/dev/null
for f in "$1"/state/*/*/daemons/*/run.json; do
  run=$(sed -n 's/.*"id":"\\([^"]*\\)".*/\\1/p' "$f")
  [ -n "$run" ] || continue
  for e in $(grep -lF "QD_DAEMON_RUN=$run" /proc/[0-9]*/environ); do
    p=${e#/proc/}
    kill -KILL "${p%/environ}"
  done
done 2>/dev/null
rm -rf -- "$1"
"""
"""Shell script that reads pids until stdin closes, then kills those agents and their daemons, and deletes the folder $1."""


class Janitor:
    """A shell process that kills the demo's agents and deletes `folder` if the demo exits without calling `cancel`."""

    def __init__(self, folder: str) -> None:
        self._process = subprocess.Popen(
            ["/bin/sh", "-c", SCRIPT, "qd-demo-janitor", folder],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
            cwd="/",
        )
        assert self._process.stdin is not None
        self._pipe = self._process.stdin

    def add_process(self, pid: int) -> None:
        """Adds an agent to the processes that the cleanup kills."""
        with log_and_ignore(logger, "sending a pid to the janitor", OSError):
            self._pipe.write(f"{pid}\n".encode())
            self._pipe.flush()

    def cancel(self) -> None:
        """Stops the shell process without running the cleanup."""
        # Closing the pipe first would start the cleanup.
        self._process.kill()
        self._process.wait()
        with log_and_ignore(logger, "closing the janitor's pipe", OSError):
            self._pipe.close()
