"""Paths and file formats of an installation, file checksums, and detection of other agents on the host.

This module is sent to the host with `on_host`, so it uses the standard library only.
"""

import itertools
import json
import os
import pwd
import stat
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import TypedDict, cast

from tui.deploy.installer.agent_service import processes, read_json, run_command

AGENT_PYTHON = (3, 15)
"""The Python that agents get, and the oldest that they run on."""
SYSTEM_CODE = "/opt/quarterdeck"
"""Code folder of an agent that runs as a system service."""
USER_CODE = ".local/share/quarterdeck"
"""Code folder of an agent that runs as a user service, relative to the user's home folder."""
RECORD = "deployed.json"
"""File in the code folder that records the version and settings of the last deployment."""
OWNER = "host.json"
"""File that names the host that owns a per-user installation, as several hosts may share a home folder."""
CHECKSUMS = "checksums.json"
"""File in each version's folder that holds the checksums of the unpacked files."""
LIBRARIES = "libraries.json"
"""The file in the site-packages of a version that lists the files of its libraries."""
STAMP = 946_684_800
"""The modification time of every uploaded file. The uploaded bytecode is valid only for sources with this time."""
CERTIFICATES = (
    *("/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"),
    *("/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem", "/etc/ssl/ca-bundle.pem", "/etc/ssl/cert.pem"),
)
"""The files with certificate authorities on common distributions."""


class PythonRecord(TypedDict, total=False):
    """A Python interpreter on a host, such as `version` [3, 15], `number` "3.15.1". `bundled` if `qd deploy` uploaded it."""

    path: str
    version: list[int]
    number: str
    bundled: bool


class NodeRow(TypedDict):
    """The status that a running node reports about itself. `others` is the number of live peers that the node sees."""

    id: str
    state: str
    addr: str | None
    build: str | None
    fresh: bool | None
    """False if the code on disk differs from the code that the agent runs."""
    tags: dict[str, str]
    max_role: str | None
    read_only: bool | None
    others: int
    pub: str | None
    local: str | None
    """Address of the agent for programs on its own host."""


class Record(TypedDict, total=False):
    """The version and settings of the last deployment, stored in deployed.json.

    `row` is the status that the node reported, or None until the node has started.
    """

    mesh: str
    name: str
    kind: str
    tags: dict[str, str]
    version: str
    unit: str
    python: PythonRecord
    row: NodeRow | None


class Owner(TypedDict):
    """Identity of the host that owns a per-user installation, stored in host.json."""

    machine_id: str
    hostname: str


class Libraries(TypedDict):
    """A version's third-party files, stored in libraries.json. `digest` is a hash of their names and content."""

    digest: str
    files: list[str]


class OtherAgent(TypedDict):
    user: str
    mesh: str | None
    node: str | None
    deployed: bool


class OperatorFiles(TypedDict):
    """The content of a host's files that list its authorized operators. A missing file is an empty string."""

    authorized: str
    """authorized_operators"""
    own_key: str
    """The public half of the host's own operator key."""
    genesis: str
    access: str


class Installed(TypedDict):
    """The state of an agent's installation, as the installer on the host reports it."""

    there: bool
    """True if the code folder or a deployment record exists."""
    record: Record | None
    version: str | None
    row: NodeRow | None
    trial: bool
    """True if an upgrade was interrupted before it was confirmed or rolled back."""
    meshes: list[str]
    blank: bool
    """True if the agent has neither keys nor data of any mesh."""
    foreign: bool
    """True if the host has a quarterdeck.service that `qd deploy` didn't write."""
    copy: bool
    """True if the mesh refused the agent because another agent has the same key, as after cloning a host."""
    bind: str | None
    metrics: str | None
    configured: bool
    damaged: str
    libraries: str
    """Hash of the installed third-party libraries; empty if it isn't known."""
    others: list[OtherAgent]
    operators: OperatorFiles
    node_key: str
    """The public key in the node's folder, in OpenSSH format; empty if there is none."""
    read_only: bool
    drop_in: str
    """The text of the drop-in that makes the agent read-only."""
    conversion_obstacle: str
    """The reason why the host can't become read-only now, such as a running job; empty if there is none."""
    drained: bool
    """True if `qd deploy` has drained the node for a conversion, and hasn't ended the drain."""


def version_number(version: str) -> str:
    """Returns the release number in a version folder's name: `1.2.0` for `1.2.0-1a2b3c4d`."""
    return version.rpartition("-")[0]


def valid_record(found: object) -> Record | None:
    """Returns parsed deployed.json content if it has the keys that every release writes; else None."""
    is_complete = isinstance(found, dict) and all(
        isinstance(found.get(key), str) for key in ("mesh", "name", "version", "unit")
    )
    return cast(Record, found) if is_complete else None


def other_owner(found: object, host: Owner) -> str:
    """Returns the owner's hostname if `found`, the parsed host.json, names a host other than `host`; else "".

    Both hostname and machine id must differ: a renamed host keeps its machine id, and a reinstalled host its name.
    """
    if not isinstance(found, dict):
        return ""
    if host["machine_id"] and found.get("machine_id") == host["machine_id"]:
        return ""
    if found.get("hostname") == host["hostname"]:
        return ""
    return str(found.get("hostname") or "")


def shared_home_error(owner: str, code: object) -> str:
    """Returns the error message for a shared home folder in which another host's agent is installed."""
    return (
        f"this home folder belongs to {owner}, whose agent is in {code}; log in as root for a system service. "
        f"If that is this host's former name, or a host that no longer exists, delete {OWNER} in that folder"
    )


def write_checksums(folder: Path, known: Mapping[str, int]) -> None:
    """Records the checksums of a version's files. Reads only those whose absolute path isn't in `known`."""
    sums = {}
    for parent, _, names in os.walk(folder):
        for path in (f"{parent}/{name}" for name in names):
            sums[path.removeprefix(f"{folder}/")] = known[path] if path in known else _checksum(Path(path))
    (folder / CHECKSUMS).write_text(json.dumps(sums), encoding="utf-8")


def damaged_file(folder: Path) -> str:
    """Returns the first file in a version's folder that is missing or fails its checksum; else an empty string."""
    sums = read_json(folder / CHECKSUMS, dict)
    if not isinstance(sums, dict):
        return CHECKSUMS
    return next((name for name, wanted in sums.items() if _checksum(folder / name) != wanted), "")


def remove_unverified_bytecode(folder: Path) -> None:
    """Deletes the bytecode that Python has written into a version's folder, and that no checksum covers."""
    verified = read_json(folder / CHECKSUMS, dict) or {}
    for path in list(folder.rglob("*.pyc")):
        if str(path.relative_to(folder)) not in verified:
            path.unlink()


def _checksum(path: Path) -> int | None:
    try:
        mode = path.lstat().st_mode
        data = bytes(path.readlink()) if stat.S_ISLNK(mode) else path.read_bytes()
        return zlib.crc32(data, mode & 0o100)
    except OSError:
        return None


def fallback_ca_file(python: Path) -> str:
    """Returns the host's CA bundle if `python` finds no CA certificates by itself; else an empty string.

    A portable Python build searches one fixed path, but the path differs between distributions.
    """
    probe = (
        "import glob, os, ssl; paths = ssl.get_default_verify_paths(); "
        "print(os.path.exists(paths.openssl_cafile) or glob.glob(paths.openssl_capath + '/*.0') != [])"
    )
    if run_command([str(python), "-I", "-c", probe]).stdout.strip() != "False":
        return ""
    return next((path for path in CERTIFICATES if Path(path).exists()), "")


def other_agents(code: Path) -> list[OtherAgent]:
    """Returns the visible agent processes on this host that don't run from the folder `code`. Skips containers."""
    found: list[OtherAgent] = []
    for pid, argv in processes():
        program = Path(argv[1]) if len(argv) > 1 else Path()
        if program.name != "qd-agent" or code in program.parents:
            continue
        try:
            owner = Path(f"/proc/{pid}").stat().st_uid
            program.stat()
        except PermissionError:
            pass  # The program is in another user's private folder.
        except OSError:
            continue  # The process has exited, or runs in a container, which counts as another host.
        try:
            user = pwd.getpwuid(owner).pw_name
        except KeyError:
            user = str(owner)
        options = dict(itertools.pairwise(argv))
        deployed = program.parts[-4:-1] == ("quarterdeck", "current", "bin")
        found.append(
            {"user": user, "mesh": options.get("--mesh"), "node": options.get("--name"), "deployed": deployed}
        )
    return found
