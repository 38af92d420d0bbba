"""Runs the steps of `qd deploy` that take place on the operator's machine, with the code of 0.4.0 or later on PYTHONPATH.

    deploy_steps.py admission MESH    up to 0.7.0: creates the mesh if necessary, and prints the bundle for a new host
    deploy_steps.py key_request MESH  since 0.8.0: creates the mesh if necessary, and prints the request for a node key
    deploy_steps.py admit MESH        since 0.8.0: signs for the name and public key on stdin, and prints the bundle
    deploy_steps.py remember MESH     stores the host whose name, address and public key are on stdin

`record_deployed.py` calls this in the place of the whole command, which needs ssh and systemd.
"""

import asyncio
import base64
import contextlib
import importlib
import json
import sys
from typing import Any

import msgspec

from tui.keys.known_hosts import KnownHost


def first_module(*names: str) -> Any:
    """Imports the first of these modules that exists: the versions have different names for them."""
    for name in names:
        with contextlib.suppress(ModuleNotFoundError):
            return importlib.import_module(name)
    raise ModuleNotFoundError(names[0])


def open_membership(mesh: str) -> Any:
    module = first_module("tui.deploy.mesh.membership", "tui.deploy.membership", "tui.cli.deploy_mesh")
    home = first_module("agent.system.home", "agent.process.home").Home.open(None)
    return module.MeshMembership(module.Scope(home, None, mesh, None, False, {}), mesh)


async def key_request(membership: Any) -> bytes:
    from discovery.identity import Identity
    from tui.deploy.join_host import KeyRequest
    from tui.deploy.mesh.first_admin import found_mesh

    if await membership.is_unknown():
        await found_mesh(membership.scope, membership.mesh, [], may_ask=False)
    identity = membership.scope.home.mesh_identity_file(membership.mesh).read_bytes()
    return msgspec.json.encode(KeyRequest(Identity.from_openssh(identity).pub, []))


async def admit(membership: Any, name: str, pub: str) -> bytes:
    from agent.protocol.ops.access_args import Admitted
    from tui.deploy.admissions import Admissions

    admissions = Admissions(membership)
    await admissions.connect([])
    await admissions._sign([Admitted(bytes.fromhex(pub), name, True)])
    return await admissions.bundle()


async def main(step: str, mesh: str) -> None:
    membership = open_membership(mesh)
    try:
        if step == "admission":
            await membership.prepare(has_members=False)
            bundle = await membership.admission()
            print(bundle.decode())
        elif step == "key_request":
            print((await key_request(membership)).decode())
        elif step == "admit":
            print((await admit(membership, **json.load(sys.stdin))).decode())
        else:
            node = json.load(sys.stdin)
            host = KnownHost(
                mesh=mesh,
                name=node["name"],
                id=node["id"],
                pub=base64.b64decode(node["pub"])[-32:],
                addr=tuple(node["addr"]),
                kind="compute",
            )
            await membership.remember(host)
    finally:
        await membership.close()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
