"""The steps of `qd deploy` that admit a host. They run on the host, in the version being deployed.

python -m tui.deploy.join_host key HOME MESH NAME    prints the node key to admit; stdin has a `KeyRequest`
python -m tui.deploy.join_host store HOME MESH NODE  stores the `JoinBundle` on stdin; NODE is the admitted id, if any
"""

import logging
import sys

import msgspec

from agent.mesh.admission.access_file import AccessFile
from agent.mesh.admission.access_handover import with_needed_genesis
from agent.mesh.admission.bootstrap import bundled_access, join_mesh, make_folders, store_joined_key
from agent.protocol.api.admission import JoinBundle
from agent.system.home import Home, read_identity, write_private
from agent.system.home.permissions import fix_permissions
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, QuarterdeckError
from discovery.identity import Identity, id_text

logger = logging.getLogger(__name__)


class KeyRequest(msgspec.Struct):
    mesh_pub: bytes
    """The mesh's identity key, which tells it from another mesh of that name."""
    removed: list[str]


def node_key(home: Home, mesh: str, name: str, request: KeyRequest) -> bytes:
    """Returns the node's public key. If there is no usable key, creates one, which the agent uses from its next start."""
    identity_file = home.mesh_identity_file(mesh)
    if identity_file.exists() and read_identity(identity_file, "identity").pub != request.mesh_pub:
        raise LocalError(f"is in another mesh called {mesh}; remove it from there first with `qd undeploy`")
    with log_and_ignore(logger, "reading the node key", LocalError):
        key = read_identity(home.node_dir(mesh, name) / "identity_ed25519", "node key")
        if id_text(key.id) not in request.removed:
            return key.pub
    key = Identity.generate()
    make_folders(home, mesh)
    store_joined_key(home, mesh, key)
    return key.pub


def store_keys(home: Home, mesh: str, node: str, bundle: JoinBundle) -> None:
    """Stores a mesh's keys and access records. Raises LocalError if they don't make `node` a member on this host."""
    # A person may have removed the host's own operator key, and a repair must not put one back.
    has_joined = home.mesh_seeds_file(mesh).exists()
    own = AccessFile(home, mesh).read()
    genesis = with_needed_genesis(own, bundled_access(mesh, bundle)).genesis
    if own.genesis and genesis != own.genesis:
        write_private(home.mesh_genesis_file(mesh), genesis.encode())
    join_mesh(home, mesh, bundle, [], with_operator=not has_joined)
    fix_permissions(home)
    if node and node not in AccessFile(home, mesh).read().state.members:
        raise LocalError(
            f"doesn't accept your key as an admin; deploy with another admin's key, or copy "
            f"{home.mesh_genesis_file(mesh)} from another host"
        )


def run_step(stdin: bytes, step: str, root: str, mesh: str, node: str) -> str:
    home = Home.open(root)
    if step == "key":
        return node_key(home, mesh, node, msgspec.json.decode(stdin, type=KeyRequest)).hex()
    store_keys(home, mesh, node, msgspec.json.decode(stdin, type=JoinBundle))
    return ""


if __name__ == "__main__":
    try:
        sys.stdout.write(run_step(sys.stdin.buffer.read(), *sys.argv[1:]))
    except (OSError, QuarterdeckError, msgspec.MsgspecError) as error:
        sys.exit(str(error))
