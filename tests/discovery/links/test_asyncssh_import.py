"""The import of asyncssh, which every command and agent pays for."""

import subprocess
import sys

PRINT_STARTED_PROGRAMS = """
import sys
sys.addaudithook(lambda event, args: event == "subprocess.Popen" and print(args[1]))
import discovery.links
"""


def test_import_does_not_search_for_nettle_and_prints_no_warning() -> None:
    done = subprocess.run([sys.executable, "-c", PRINT_STARTED_PROGRAMS], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    assert "nettle" not in done.stdout and done.stdout.count("ldconfig") <= 3
