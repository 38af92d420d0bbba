"""Creates a mesh in a home, or joins one with the data of an invitation.

All functions here can be repeated safely: existing files are read and checked, and missing ones are created. A
home with the keys of a mesh may run nodes of it; nothing is registered elsewhere.
"""

from __future__ import annotations

import base64
import contextlib
import getpass
import socket
from collections.abc import Sequence
from pathlib import Path

import msgspec

from agent.core.api.admission import JoinBundle, MeshPreview
from agent.core.api.greet import SEEDS_MAX
from agent.core.settings.option_parsers import host_port
from agent.mesh.admission.genesis_file import load_genesis, require_genesis
from agent.mesh.admission.invitations import key_checksum
from agent.mesh.admission.key_replacement import CLIENT_KEY_COMMENT
from agent.mesh.admission.keyring import KeyFile, unpack_ring
from agent.process.event_log import wall_ms
from agent.process.home import (
    Home,
    make_identity,
    make_secret,
    read_identity,
    read_secret,
    write_editable_file,
    write_private,
)
from agent.process.host_text import host_text
from agent.process.system.textfiles import decode_text
from discovery.errors import LocalError, Refused
from discovery.identity import Identity, check_mesh, openssh_line, verify
from discovery.member import Addr, addr_text
from discovery.sshkey import pub_fingerprint


class BootstrapPlan(msgspec.Struct, frozen=True):
    """Result of `create_mesh`. `made` lists the new files in the order of their creation."""

    mesh: str
    existed: bool
    """True if this home already had the key of the mesh."""
    made: tuple[Path, ...]
    operator_fingerprint: str
    """Fingerprint of the home's operator key: `SHA256:…`; empty without `with_operator`."""


def create_mesh(
    home: Home, mesh: str, operator_name: str = "", *, with_operator: bool = True
) -> BootstrapPlan:
    """Creates the missing parts of a mesh in this home: keys, client key, operator key and its admin line.
    `with_operator=False` leaves out the last two, for a home that has the mesh already.

    Raises LocalError if the name is invalid or an existing key can't be used; files created before stay.
    """
    check_mesh(mesh)
    for directory in (home.config, home.state, home.run):
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    made: list[Path] = []
    existed = home.mesh_key_file(mesh).exists()

    def secret(path: Path) -> None:
        fresh = not path.exists()
        make_secret(path)
        if fresh:
            made.append(path)

    def identity(path: Path, comment: str) -> Identity:
        fresh = not path.exists()
        key = make_identity(path, comment)
        if fresh:
            made.append(path)
        return key

    secret(home.backbone_key_file)
    if existed:
        KeyFile(home.mesh_key_file(mesh), mesh).read(wall_ms())
    else:
        secret(home.mesh_key_file(mesh))
    identity(home.mesh_identity_file(mesh), f"mesh {mesh}")
    identity(home.client_key_file, CLIENT_KEY_COMMENT)
    if not with_operator:
        return BootstrapPlan(mesh, existed, tuple(made), "")
    operator_name = operator_name or key_comment()
    operator = identity(home.operator_key_file, operator_name)
    # A person may have removed the line of an existing key, and joining a mesh again must not restore it.
    needs_line = not existed or home.operator_key_file in made or not home.operators_file.exists()
    if needs_line and add_operator(home, openssh_line(operator.pub), "admin", operator_name):
        made.append(home.operators_file)
    genesis = home.mesh_genesis_file(mesh)
    if not existed and not genesis.exists():
        line = f'environment="QD_ROLE=admin" {openssh_line(operator.pub)} {operator_name}\n'
        write_private(genesis, line.encode())
        made.append(genesis)
    return BootstrapPlan(mesh, existed, tuple(made), pub_fingerprint(operator.pub))


def add_operator(home: Home, key_line: str, role: str, comment: str) -> bool:
    """Adds an operator's key to `authorized_operators` of this home. Returns False if the key is there already."""
    path = home.operators_file
    text = decode_text(path.read_bytes(), "surrogateescape") if path.exists() else ""
    blob = key_line.split()[1]
    if any(blob in line.split() for line in text.splitlines() if not line.lstrip().startswith("#")):
        return False
    if not text:
        text = "# Keys that may send commands to these nodes, in the format of OpenSSH's authorized_keys.\n"
    elif not text.endswith("\n"):
        text += "\n"
    text += f'environment="QD_ROLE={role}" {key_line} {comment}\n'
    write_editable_file(path, text.encode("utf-8", errors="surrogateescape"))
    return True


# --- invitations and joining


def make_join_bundle(home: Home, mesh: str, ring: bytes, seeds: Sequence[Addr]) -> JoinBundle:
    """Returns the data that this home gives to a new host. `ring` holds the packed current keys of the mesh.
    Raises LocalError if a key is missing here."""
    identity = read_identity(home.mesh_identity_file(mesh), f"identity of mesh {mesh}")
    backbone = (
        read_secret(home.backbone_key_file, "backbone key") if home.backbone_key_file.exists() else None
    )
    return JoinBundle(
        ring=ring,
        identity=identity.to_openssh(),
        backbone=backbone,
        operators=[],
        seeds=list(seeds)[:SEEDS_MAX],
        genesis=require_genesis(home, mesh),
    )


class JoinPlan(msgspec.Struct, frozen=True):
    """Result of `join_mesh`. `made` lists new files, `changed` those with new contents."""

    mesh: str
    created: bool
    """True if this home did not have the mesh before."""
    generation: int
    made: tuple[Path, ...]
    changed: tuple[Path, ...]
    seeds: tuple[Addr, ...]
    operator_fingerprint: str


def has_same_mesh(home: Home, glance: MeshPreview) -> bool:
    """Returns True if this home has the mesh with the same keys as the inviter. Refused `other_mesh`,
    `other_key` or `other_backbone` if it can't join without losing something. Raises LocalError if a key here
    can't be read."""
    mesh, folder = glance.mesh, home.mesh_dir(glance.mesh)
    key, identity = home.mesh_key_file(mesh), home.mesh_identity_file(mesh)
    if identity.exists():
        other = read_identity(identity, f"identity of mesh {mesh}").pub != glance.mesh_pub
    else:
        other = key.exists()
    if other:
        raise Refused(
            "other_mesh",
            f"mesh {mesh}: this configuration folder has another mesh of that name ({folder}); join "
            f"with another folder, --home DIR",
        )
    backbone = (
        key_checksum(read_secret(home.backbone_key_file, "key")) if home.backbone_key_file.exists() else None
    )
    others = [name for name in home.meshes() if name != mesh]
    if others and None not in (backbone, glance.backbone) and backbone != glance.backbone:
        raise Refused(
            "other_backbone",
            f"mesh {mesh}: uses a different backbone than {', '.join(others)} of this configuration "
            f"folder, which can use only one; join with another folder, --home DIR",
        )
    if not key.exists():
        return False
    mine = KeyFile(key, mesh).read(wall_ms()).ring.order
    if mine != glance.ring and mine[0] >= glance.ring[0]:
        raise Refused(
            "other_key",
            f"mesh {mesh}: this configuration folder has a different key for it, generation {mine[0]}, "
            f"the inviting node has {glance.ring[0]}; if that node has the right key, move {key} "
            f"away and join again",
        )
    return mine == glance.ring and glance.backbone in (None, backbone)


def join_mesh(
    home: Home, mesh: str, bundle: JoinBundle, met: Sequence[Addr], *, with_operator: bool = True
) -> JoinPlan:
    """Stores the data of an invitation, and creates what else a home needs: client key and, `with_operator`,
    operator key.

    `met` are the addresses at which the inviter answered, best first. The key of the mesh is written last, so
    no node starts with incomplete data. The operators of the mesh come from its genesis and its admin chain, so
    `bundle.operators` is ignored. Raises LocalError if a file can't be written, and RemoteError or
    Refused if the data is invalid.
    """
    check_mesh(mesh)
    make_folders(home, mesh)
    identity = Identity.from_openssh(bundle.identity)
    kept = unpack_ring(bundle.ring, mesh, identity.pub, verify, wall_ms())
    key_file = home.mesh_key_file(mesh)
    created = not key_file.exists()
    made: list[Path] = []
    changed: list[Path] = []

    def put(path: Path, data: bytes) -> None:
        there = path.read_bytes() if path.exists() else None
        if there != data:
            _write(path, data)
            (made if there is None else changed).append(path)

    identity_file = home.mesh_identity_file(mesh)
    if not identity_file.exists():
        put(identity_file, bundle.identity)
        public = identity_file.with_name(identity_file.name + ".pub")
        put(public, (identity.pub_openssh(f"mesh {mesh}") + "\n").encode())
    elif read_identity(identity_file, f"identity of mesh {mesh}").pub != identity.pub:
        raise Refused("other_mesh", f"mesh {mesh}: this configuration folder has another mesh of that name")
    if bundle.backbone is not None:
        put(home.backbone_key_file, base64.b64encode(bundle.backbone) + b"\n")
    genesis = home.mesh_genesis_file(mesh)
    if bundle.genesis and not load_genesis(home, mesh):
        put(genesis, bundle.genesis.encode())
    seeds = tuple(dict.fromkeys([*met, *map(_addr, bundle.seeds), *read_seeds(home, mesh)]))[:SEEDS_MAX]
    put(home.mesh_seeds_file(mesh), "".join(f"{addr_text(addr)}\n" for addr in seeds).encode())
    before = key_file.read_bytes() if not created else None
    KeyFile(key_file, mesh).advance(kept, wall_ms())
    if key_file.read_bytes() != before:
        (made if created else changed).append(key_file)
    founding = create_mesh(home, mesh, with_operator=with_operator)
    made += [path for path in founding.made if path not in (*made, *changed)]
    return JoinPlan(
        mesh,
        created,
        kept.ring.generation,
        tuple(made),
        tuple(changed),
        seeds,
        founding.operator_fingerprint,
    )


def make_folders(home: Home, mesh: str) -> None:
    """Creates the folders of a home for `mesh`, before an invitation is used. Raises LocalError."""
    for directory in (home.config, home.state, home.run, home.mesh_dir(mesh)):
        try:
            directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        except OSError as error:
            raise LocalError(
                f"configuration folder {directory}: {error.strerror}; make it a directory that you can write to"
            ) from error


def read_seeds(home: Home, mesh: str) -> list[Addr]:
    """Returns the addresses of members that were stored when this home joined. Lines without an address are
    skipped."""
    found: list[Addr] = []
    with contextlib.suppress(OSError):
        text = decode_text(home.mesh_seeds_file(mesh).read_bytes(), "replace")
        for line in text.splitlines():
            with contextlib.suppress(ValueError):
                found.append(host_port(line.strip()))
    return found[:SEEDS_MAX]


def _write(path: Path, data: bytes) -> None:
    try:
        write_private(path, data)
    except OSError as error:
        raise LocalError(f"{path}: {error.strerror}; it needs a writable disk with free space") from error


def _addr(pair: tuple[str, int]) -> Addr:
    return pair[0], pair[1]


def key_comment() -> str:
    """Returns `user@host`, the comment that ssh-keygen gives its keys."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError, ImportError):
        user = "operator"
    return host_text(f"{user}@{socket.gethostname()}").replace(" ", "-")
