"""Process 1 of a container: orphans are reaped, and the agent keeps the exit statuses of its own children."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[4]
UNSHARE = ["unshare", "--pid", "--fork", "--mount-proc"]
PLAY = """
import os, signal, subprocess, sys, time
from pathlib import Path
from agent.system.runtime.pid1 import fork_init

def state(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[:2]
    except OSError:
        return None

fork_init()
assert os.getpid() != 1 and not signal.pthread_sigmask(signal.SIG_BLOCK, ())
own = subprocess.Popen(["sh", "-c", "exit 5"])
orphan = int(subprocess.check_output(["sh", "-c", "setsid sleep 0.2 > /dev/null & echo $!"]))
assert state(orphan)[1] == "1"
while state(orphan):
    time.sleep(0.01)
while state(own.pid)[0] != "Z":
    time.sleep(0.01)
assert own.wait() == 5
signal.signal(signal.SIGUSR1, lambda *_: os._exit(7) if sys.argv[1] == "exit" else os.kill(os.getpid(), signal.SIGKILL))
os.kill(1, signal.SIGUSR1)
time.sleep(30)
"""


@pytest.mark.skipif(
    subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode != 0,
    reason="needs to make a PID namespace",
)
@pytest.mark.parametrize(("how", "status"), [("exit", 7), ("kill", 137)])
def test_process_1_reaps_orphans_forwards_signals_and_ends_like_its_agent(how: str, status: int) -> None:
    done = subprocess.run(
        [*UNSHARE, sys.executable, "-c", PLAY, how],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert (done.returncode, done.stderr) == (status, "")
