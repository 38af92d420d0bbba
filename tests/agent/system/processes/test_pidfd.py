"""Tests of pidfds in a Python without the functions, and on a kernel without the system calls."""

import subprocess
import sys

import pytest

BEFORE = {
    "Python": """\
for module, name in ((os, "pidfd_open"), (os, "P_PIDFD"), (signal, "pidfd_send_signal")):
    module.__dict__.pop(name, None)
""",
    "Linux": """\
from agent.system.processes import pidfd
pidfd._works = lambda: False
""",
}
PROGRAM = """\
from agent.system.processes.process_id import poll_exit, identify, pidfd_of, signal_one

def readable(fd):
    poll = select.poll()
    poll.register(fd, select.POLLIN)
    return bool(poll.poll(20_000))

child = subprocess.Popen(["sh", "-c", "sleep 100 & echo $!; wait; exec sleep 100"], stdout=subprocess.PIPE, text=True)
other = int(child.stdout.readline())  # no child of this process
for pid, end in ((other, (None, None)), (child.pid, (None, signal.SIGTERM))):
    fd = pidfd_of(identify(pid))
    assert fd is not None
    if pid == child.pid:
        assert poll_exit(fd, reap=False) is None
    assert signal_one(fd, signal.SIGTERM) and readable(fd)
    assert poll_exit(fd, reap=True)[:2] == end, (pid, poll_exit(fd, reap=True))
    while signal_one(fd, signal.SIGTERM):  # until its parent has collected it
        time.sleep(0.01)
try:
    os.pidfd_open(other)
except ProcessLookupError:
    print("all as with pidfds")
"""


@pytest.mark.parametrize("missing", ["nothing", *BEFORE])
@pytest.mark.slow_variants
def test_processes_are_signalled_and_waited_for_without_pidfds(missing: str) -> None:
    program = "import os, select, signal, subprocess, time\n" + BEFORE.get(missing, "") + PROGRAM
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert done.stdout == "all as with pidfds\n", done.stderr
