"""Adds to `hosts.json` the hosts that `qd deploy` of 0.3.0 stored only as a pinned key and a seed address."""

import base64
import json
import logging
from pathlib import Path
from typing import Any

from agent.migrations.rewrite import MALFORMED
from agent.system.files.small_files import locked_folder, write_file
from discovery.error_log import log_and_ignore
lazy from agent.protocol.settings.option_parsers import host_port
lazy from discovery.identity import id_text, node_id

logger = logging.getLogger(__name__)


def add_known_hosts(folder: Path) -> None:
    """Adds hosts to `hosts.json` for each mesh that has none, from its seed addresses that have a pinned key.

    Each host is named after its address, until the first response supplies the real names.
    """
    if not (folder / "known_agents").is_file():
        return
    path = folder / "hosts.json"
    with log_and_ignore(logger, "migrating the pinned hosts", OSError, *MALFORMED):
        if not _new_hosts(folder, _read_hosts(path)):
            return
        # Several commands can open the folder at once, so the file is read again under a lock.
        with locked_folder(folder):
            hosts = _read_hosts(path)
            hosts += _new_hosts(folder, hosts)
            write_file(path, json.dumps(hosts, indent=2).encode(), durable=True, shared=True)


def _read_hosts(path: Path) -> Any:
    return json.loads(path.read_bytes()) if path.exists() else []


def _new_hosts(folder: Path, known: list[dict[str, Any]]) -> list[dict[str, Any]]:
    pins = [line.split() for line in (folder / "known_agents").read_text("utf-8-sig").splitlines()]
    keys = {fields[0]: fields[2] for fields in pins if len(fields) >= 3 and fields[1] == "ssh-ed25519"}
    known_meshes = {host["mesh"] for host in known}
    known_ids = {host["id"] for host in known}
    hosts = []
    for seeds in sorted(folder.glob("meshes/*/seeds")):
        mesh = seeds.parent.name
        if mesh not in known_meshes and seeds.with_name("mesh.key").exists():
            addresses = dict.fromkeys(seeds.read_text("utf-8-sig").split())
            hosts += [_host(mesh, address, keys[address]) for address in addresses if address in keys]
    return [host for host in hosts if host["id"] not in known_ids]


def _host(mesh: str, address: str, key: str) -> dict[str, Any]:
    pub = base64.b64decode(key, validate=True)[-32:]
    hostname, port = host_port(address)
    return {
        "mesh": mesh,
        "name": address,
        "id": id_text(node_id(pub)),
        "pub": base64.b64encode(pub).decode(),
        "addr": [hostname, port],
        "hostname": hostname,
    }
