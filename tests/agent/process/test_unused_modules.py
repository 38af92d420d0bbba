"""The agent runs without asyncssh's SFTP and SCP code, and other programs keep that code."""

import subprocess
import sys

REPLACE = "import agent.node.command; from agent.process import unused_modules; unused_modules.replace_with_placeholders()"
USE_SFTP = "import agent.node.node, asyncssh; print('imported'); print(asyncssh.SFTPAttrs(size=5).size)"


def run_python(code):
    return subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)


def test_agent_imports_with_placeholders_that_fail_when_used():
    done = run_python(f"{REPLACE}; {USE_SFTP}")
    assert done.stdout == "imported\n"
    assert done.stderr.endswith("NotImplementedError: the agent doesn't load SFTP and SCP\n")


def test_program_that_imports_quarterdeck_can_use_sftp():
    assert run_python(f"import quarterdeck; {USE_SFTP}").stdout == "imported\n5\n"
