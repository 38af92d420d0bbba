"""An sshd on 127.0.0.1, for benchmarks that compare `qd` with ssh, scp, rsync or parallel-ssh."""

import contextlib
import getpass
import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from bench.fleet import Fleet, end
from bench.serf import free_port


@dataclass(frozen=True)
class Sshd:
    port: int
    destination: str
    """`USER@127.0.0.1`."""
    options: list[str]
    """Options with which ssh and scp log in. They name no port, so that they also work through a relay."""


@contextlib.contextmanager
def running_sshd(fleet: Fleet) -> Iterator[Sshd | None]:
    """Runs an sshd for the current user. Yields None if it isn't installed, or if root has no /run/sshd."""
    program = shutil.which("sshd", path="/usr/sbin:/usr/bin")
    if not program or (os.geteuid() == 0 and not Path("/run/sshd").is_dir()):
        yield None
        return
    folder, port = Path(tempfile.mkdtemp(prefix="ssh-", dir=str(fleet.home.root))), free_port()
    for key in ("host", "user"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / key], check=True)
    (folder / "config").write_text(
        f"ListenAddress 127.0.0.1:{port}\nHostKey {folder}/host\nAuthorizedKeysFile {folder}/user.pub\nPidFile none\n"
        "StrictModes no\nMaxStartups 100\nPasswordAuthentication no\nKbdInteractiveAuthentication no\n"
        "Subsystem sftp internal-sftp\n"
        f"SetEnv HOME={folder}\n"  # the user's own files would slow the shell down
    )
    (folder / "known").write_text(f"bench {(folder / 'host.pub').read_text()}")
    options = ["-F", "none", "-i", f"{folder}/user"]
    options += ["-o", f"UserKnownHostsFile={folder}/known", "-o", "HostKeyAlias=bench"]
    server = subprocess.Popen([program, "-D", "-e", "-f", folder / "config"], stderr=subprocess.DEVNULL)
    try:
        fleet.wait(lambda: _accepts(port), "sshd to listen")
        yield Sshd(port, f"{getpass.getuser()}@127.0.0.1", options)
    finally:
        end([server])


def _accepts(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
