"""Tests which modules an agent does not import at its start, and that TLS is loaded on demand."""

from __future__ import annotations

import subprocess
import sys

CODE = """
import sys
import agent.node.command, agent.node.node
unused = {"ssl", "_hashlib", "importlib.metadata", "asyncssh.sftp", "asyncssh.crypto.x509", "agent.views"}
unused |= {"asyncssh.process", "difflib", "statistics", "typing_extensions"}
unused |= {"agent.programs.supervisor.daemon_process", "agent.exec.remote_command", "agent.programs.adopted_service"}
unused |= {"agent.checks.check_loop", "agent.checks.reports", "agent.spec.check_rules", "agent.mesh.network.probe"}
loaded = unused & set(sys.modules)
assert not loaded, loaded
import asyncio
from discovery.lazy_openssl import load_tls
async def stranger(reader, writer):
    writer.write(b"no TLS here, go away\\n" * 20)
    writer.close()
async def main():
    server = await asyncio.start_server(stranger, "127.0.0.1", 0)
    there = server.sockets[0].getsockname()
    try:
        await asyncio.open_connection(*there, ssl=True)
    except RuntimeError as why:
        print("before:", why)
    load_tls(); load_tls()
    import ssl
    try:
        await asyncio.open_connection(*there, ssl=True)
    except ssl.SSLError as why:
        print("after: SSLError")
asyncio.run(main())
"""


HASHING = """
import sys
import discovery.lazy_openssl, hashlib
from agent.programs.copies.chunks import hash_chunks
assert hash_chunks([b"abc"]).hash == hashlib.sha256(b"abc").hexdigest() and "_hashlib" not in sys.modules
"""


def test_large_hashes_load_no_second_openssl() -> None:
    done = subprocess.run([sys.executable, "-c", HASHING], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr


def test_agent_loads_tls_only_on_demand() -> None:
    done = subprocess.run([sys.executable, "-c", CODE], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    before, after = done.stdout.splitlines()
    assert "ssl module" in before and after == "after: SSLError"


def test_version_and_help_load_no_library_but_click() -> None:
    code = (
        "import sys, tui.cli; tui.cli.main(['--version']); tui.cli.main(['--help']);"
        "sys.exit(' '.join({'asyncio', 'msgspec', 'cryptography', 'psutil', 'ctypes'} & set(sys.modules)) or 0)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
