"""Creates the key files of a new mesh on this machine, or stores the files received through an invitation.

All functions are idempotent: existing files are validated, and missing files are created.
"""

import base64
import contextlib
import getpass
import logging
import socket
from collections.abc import Sequence
from pathlib import Path

import msgspec

from agent.chain.admin.access_record import AccessRecord
from agent.chain.admin.access_set import AccessSet
from agent.mesh.admission.access_file import AccessFile
from agent.mesh.admission.genesis_file import load_genesis, require_genesis
from agent.mesh.admission.key_replacement import CLIENT_KEY_COMMENT, replace_client_key
from agent.mesh.admission.keyring import KeyFile, key_checksum, unpack_ring
from agent.protocol.api.admission import JoinBundle, MeshPreview
from agent.protocol.api.greet import SEEDS_MAX
from agent.protocol.settings.option_parsers import host_port
from agent.system.home import (
    Home,
    make_identity,
    make_secret,
    read_identity,
    read_secret,
    write_editable_file,
    write_private,
)
from agent.system.runtime.event_log import wall_ms
from agent.text.textfiles import read_editable_file
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, Refused
from discovery.identity import Identity, check_mesh, id_text, openssh_line, verify
from discovery.member import Addr, addr_text
from discovery.sshkey import blob_of, fingerprint
from discovery.text import os_text
lazy from agent.mesh.admission.access_handover import handed_over

logger = logging.getLogger(__name__)


class BootstrapPlan(msgspec.Struct, frozen=True):
    """Result of `create_mesh`. `new_files` is in the order of creation."""

    mesh: str
    existed: bool
    """True if the configuration folder already had the mesh key."""
    new_files: tuple[Path, ...]
    operator_fingerprint: str
    """Fingerprint of the machine's operator key (`SHA256:…`); empty if `with_operator` was False."""


def create_mesh(
    home: Home, mesh: str, operator_name: str = "", *, with_operator: bool = True, admin: str | None = None
) -> BootstrapPlan:
    """Creates the missing key files of a mesh on this machine, and makes the local operator its first admin.

    The backbone key is shared between meshes, the mesh key encrypts gossip, and the mesh identity signs for the mesh.
    The client key is for logins, and the operator key signs commands.

    `with_operator=False` omits the operator key and its admin entry, for a machine that already has the mesh. The public
    key `admin` becomes the first admin instead of an operator key. Raises LocalError if the name is invalid or an existing
    key is unusable. Files created before the error are kept.
    """
    check_mesh(mesh)
    for directory in (home.config, home.state, home.run):
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    new_files: list[Path] = []
    existed = home.mesh_key_file(mesh).exists()

    def ensure_secret(path: Path) -> None:
        is_new = not path.exists()
        make_secret(path)
        if is_new:
            new_files.append(path)

    def ensure_identity(path: Path, comment: str) -> Identity:
        is_new = not path.exists()
        key = make_identity(path, comment)
        if is_new:
            new_files.append(path)
        return key

    ensure_secret(home.backbone_key_file)
    if existed:
        KeyFile(home.mesh_key_file(mesh), mesh).read(wall_ms())  # only validates the file
    else:
        ensure_secret(home.mesh_key_file(mesh))
    ensure_identity(home.mesh_identity_file(mesh), f"mesh {mesh}")
    ensure_identity(home.client_key_file, CLIENT_KEY_COMMENT)
    if not with_operator:
        return BootstrapPlan(mesh, existed, tuple(new_files), "")

    if admin is None:
        operator_name = operator_name or key_comment()
        operator_line = openssh_line(ensure_identity(home.operator_key_file, operator_name).pub)
        # The user may have removed the line of an existing key, and joining a mesh again must not restore it.
        needs_line = not existed or home.operator_key_file in new_files or not home.operators_file.exists()
        if needs_line and add_operator(home, operator_line, "admin", operator_name):
            new_files.append(home.operators_file)
        admin = f"{operator_line} {operator_name}"

    # The genesis file lists the founding operators, so it is written only for a new mesh.
    genesis = home.mesh_genesis_file(mesh)
    if not existed and not genesis.exists():
        write_private(genesis, f'environment="QD_ROLE=admin" {admin}\n'.encode())
        new_files.append(genesis)
    return BootstrapPlan(mesh, existed, tuple(new_files), fingerprint(blob_of(admin)))


def add_operator(home: Home, key_line: str, role: str, comment: str) -> bool:
    """Adds a key to this machine's `authorized_operators`. Returns False if the file already lists the key."""
    path = home.operators_file
    text = read_editable_file(path) if path.exists() else ""
    blob = key_line.split()[1]
    if any(blob in line.split() for line in text.splitlines() if not line.lstrip().startswith("#")):
        return False
    if not text:
        text = "# Keys that may send commands to these nodes, in the format of OpenSSH's authorized_keys.\n"
    elif not text.endswith("\n"):
        text += "\n"
    text += f'environment="QD_ROLE={role}" {key_line} {comment}\n'
    write_editable_file(path, text.encode())
    return True


# --- invitations and joining


def make_join_bundle(home: Home, mesh: str, ring: bytes, seeds: Sequence[Addr]) -> JoinBundle:
    """Returns what a joining host needs: the keys, some members' addresses and the mesh's founding operators.

    `ring` is the mesh's current key ring, from `pack_ring`. Raises LocalError if a key file is missing.
    """
    identity = read_identity(home.mesh_identity_file(mesh), f"identity of mesh {mesh}")
    backbone = None
    if home.backbone_key_file.exists():
        backbone = read_secret(home.backbone_key_file, "backbone key")
    return JoinBundle(
        ring=ring,
        identity=identity.to_openssh(),
        backbone=backbone,
        seeds=list(seeds)[:SEEDS_MAX],
        genesis=require_genesis(home, mesh),
    )


class JoinPlan(msgspec.Struct, frozen=True):
    """Result of `join_mesh`. `new_files` lists the created files, and `changed` the overwritten files."""

    mesh: str
    created: bool
    """True if the configuration folder didn't have the mesh before."""
    generation: int
    new_files: tuple[Path, ...]
    changed: tuple[Path, ...]
    seeds: tuple[Addr, ...]
    operator_fingerprint: str


def has_same_mesh(home: Home, preview: MeshPreview) -> bool:
    """Returns True if this machine already has the keys of the mesh to which it is invited.

    Raises Refused `other_mesh`, `other_key` or `other_backbone` if joining would overwrite keys that may still be
    needed. Raises LocalError if a local key is unreadable.
    """
    mesh = preview.mesh
    folder = home.mesh_dir(preview.mesh)
    key_file = home.mesh_key_file(mesh)
    identity_file = home.mesh_identity_file(mesh)
    if identity_file.exists():
        is_other_mesh = read_identity(identity_file, f"identity of mesh {mesh}").pub != preview.mesh_pub
    else:
        # Without the mesh's identity key, nothing proves that an existing key belongs to the inviter's mesh.
        is_other_mesh = key_file.exists()
    if is_other_mesh:
        raise Refused(
            "other_mesh",
            f"mesh {mesh}: this configuration folder has another mesh of that name ({folder}); join "
            f"with another folder, --home DIR",
        )

    # All meshes of a configuration folder share one backbone key, for the channel between meshes. Replacing that
    # key is safe only if no other mesh uses it. A checksum of None means that there is no such key.
    backbone = None
    if home.backbone_key_file.exists():
        backbone = key_checksum(read_secret(home.backbone_key_file, "key"))
    other_meshes = [name for name in home.meshes() if name != mesh]
    backbones_differ = None not in (backbone, preview.backbone) and backbone != preview.backbone
    if other_meshes and backbones_differ:
        raise Refused(
            "other_backbone",
            f"mesh {mesh}: uses a different backbone than {', '.join(other_meshes)} of this configuration "
            f"folder, which can use only one; join with another folder, --home DIR",
        )

    if not key_file.exists():
        return False
    # A key ring's version is (generation number, checksum). Joining may replace only an older generation.
    local_version = KeyFile(key_file, mesh).read(wall_ms()).ring.order
    local_generation, _ = local_version
    inviter_generation, _ = preview.ring
    if local_version != preview.ring and local_generation >= inviter_generation:
        raise Refused(
            "other_key",
            f"mesh {mesh}: this configuration folder has a different key for it, generation {local_generation}, "
            f"the inviting node has {inviter_generation}; if that node has the right key, move {key_file} "
            f"away and join again",
        )
    return local_version == preview.ring and preview.backbone in (None, backbone)


def join_mesh(
    home: Home, mesh: str, bundle: JoinBundle, inviter_addrs: Sequence[Addr], *, with_operator: bool = True
) -> JoinPlan:
    """Stores the keys received from an inviter, and creates the client key and, if `with_operator`, the operator key.

    `inviter_addrs` are the addresses at which the inviter responded, best first. The mesh key is the last received file
    to be written, so that no node starts with incomplete data.

    Raises LocalError if a file can't be written, and RemoteError or Refused if the bundle is invalid.
    """
    check_mesh(mesh)
    make_folders(home, mesh)
    identity = Identity.from_openssh(bundle.identity)
    keys = unpack_ring(bundle.ring, mesh, identity.pub, verify, wall_ms())
    key_file = home.mesh_key_file(mesh)
    created = not key_file.exists()
    new_files: list[Path] = []
    changed_files: list[Path] = []

    def write_if_changed(path: Path, data: bytes) -> None:
        old_data = path.read_bytes() if path.exists() else None
        if old_data != data:
            _write(path, data)
            files = new_files if old_data is None else changed_files
            files.append(path)

    identity_file = home.mesh_identity_file(mesh)
    has_joined_before = identity_file.exists()
    if not has_joined_before:
        write_if_changed(identity_file, bundle.identity)
        public_file = identity_file.with_name(identity_file.name + ".pub")
        write_if_changed(public_file, (identity.pub_openssh(f"mesh {mesh}") + "\n").encode())
    elif read_identity(identity_file, f"identity of mesh {mesh}").pub != identity.pub:
        raise Refused("other_mesh", f"mesh {mesh}: this configuration folder has another mesh of that name")
    if bundle.backbone is not None:
        write_if_changed(home.backbone_key_file, base64.b64encode(bundle.backbone) + b"\n")
    genesis = home.mesh_genesis_file(mesh)
    # The genesis file lists the mesh's founding operators. An existing list is never overwritten.
    if bundle.genesis and not load_genesis(home, mesh):
        write_if_changed(genesis, bundle.genesis.encode())

    _store_access(home, bundled_access(mesh, bundle))

    seeds = _merge_seeds(*inviter_addrs, *bundle.seeds, *read_seeds(home, mesh))
    write_if_changed(home.mesh_seeds_file(mesh), "".join(f"{addr_text(addr)}\n" for addr in seeds).encode())

    if has_joined_before and replace_client_key_if_behind(home, mesh, keys.ring.generation):
        changed_files.append(home.client_key_file)

    # `advance` keeps a key file that is at least as new, so compare the contents to detect a change.
    old_key_data = None if created else key_file.read_bytes()
    KeyFile(key_file, mesh).advance(keys, wall_ms())
    if key_file.read_bytes() != old_key_data:
        files = new_files if created else changed_files
        files.append(key_file)

    local_setup = create_mesh(home, mesh, with_operator=with_operator)
    new_files += [path for path in local_setup.new_files if path not in (*new_files, *changed_files)]
    return JoinPlan(
        mesh,
        created,
        keys.ring.generation,
        tuple(new_files),
        tuple(changed_files),
        seeds,
        local_setup.operator_fingerprint,
    )


def bundled_access(mesh: str, bundle: JoinBundle) -> AccessSet:
    """Returns an access set with the valid access records that a joining host has received in `bundle`."""
    return AccessSet(mesh, bundle.genesis).merged(AccessRecord(*fields) for fields in bundle.access).access


def _store_access(home: Home, received: AccessSet) -> None:
    nodes = local_nodes(home, received.mesh)
    AccessFile(home, received.mesh).update(lambda own: handed_over(own, received, nodes))


def _merge_seeds(*addrs: Addr) -> tuple[Addr, ...]:
    """Returns the first SEEDS_MAX distinct addresses, in order."""
    return tuple(dict.fromkeys((host, port) for host, port in addrs))[:SEEDS_MAX]


def local_nodes(home: Home, mesh: str) -> dict[str, str]:
    """Returns the folder name of each of the mesh's nodes on this machine, by node id."""
    nodes = {}
    for key_file in sorted((home.state / mesh).glob("*/identity_ed25519")):
        # A node with a damaged key can't be a member.
        with log_and_ignore(logger, "reading a node key", LocalError):
            nodes[id_text(read_identity(key_file, "node key").id)] = key_file.parent.name
    return nodes


def store_joined_key(home: Home, mesh: str, key: Identity) -> None:
    """Saves a newly admitted node key, for the next agent that starts here without one. Raises LocalError on failure."""
    _write(home.joined_key_file(mesh), key.to_openssh())


def replace_client_key_if_behind(home: Home, mesh: str, generation: int) -> bool:
    """Replaces the client key if the folder's mesh key is missing, or older than `generation`. Returns True if it did.

    Call this before storing the current mesh key. A folder that has missed a key change may be the restored backup of
    a stolen machine, whose client key would admit the thief. Raises LocalError if a key can't be read or written.
    """
    key_file = KeyFile(home.mesh_key_file(mesh), mesh)
    # `qd deploy` moves an outdated key away first.
    if key_file.path.exists() and key_file.read(wall_ms()).ring.generation >= generation:
        return False
    try:
        return replace_client_key(home) is not None
    except OSError as error:
        raise _write_error(home.client_key_file, error) from error


def make_folders(home: Home, mesh: str) -> None:
    """Creates the configuration, state and runtime folders for a mesh. Raises LocalError on failure.

    Call this before redeeming an invitation, which works only once.
    """
    for directory in (home.config, home.state, home.run, home.mesh_dir(mesh)):
        try:
            directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        except OSError as error:
            raise LocalError(
                f"configuration folder {directory}: {error.strerror}; make it a directory that you can write to"
            ) from error


def read_seeds(home: Home, mesh: str) -> list[Addr]:
    """Returns the member addresses that were stored when this machine joined the mesh. Skips invalid lines."""
    seeds: list[Addr] = []
    # Not logged: the machine that created the mesh has no seeds file, and a lone node polls for one twice a second.
    with contextlib.suppress(OSError):
        text = home.mesh_seeds_file(mesh).read_text("utf-8-sig", "replace")
        for line in text.splitlines():
            with contextlib.suppress(ValueError):
                seeds.append(host_port(line.strip()))
    return seeds[:SEEDS_MAX]


def _write(path: Path, data: bytes) -> None:
    try:
        write_private(path, data)
    except OSError as error:
        raise _write_error(path, error) from error


def _write_error(path: Path, error: OSError) -> LocalError:
    return LocalError(f"{path}: {error.strerror}; it needs a writable disk with free space")


def key_comment() -> str:
    """Returns `user@host`, the comment that ssh-keygen gives its keys."""
    try:
        user = getpass.getuser()
    except KeyError, OSError, ImportError:
        user = "operator"
    return os_text(f"{user}@{socket.gethostname()}").replace(" ", "-")
