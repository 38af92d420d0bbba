"""Runs meshes on loopback as `qd deploy` would set them up: each mesh, and the operator, has its own home folder.

Meshes in a shared home also share its keys, which gives them access to each other that deployed meshes don't have.
"""

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass
from pathlib import Path

from agent.mesh.admission.bootstrap import create_mesh
from agent.protocol.api.greet import GREET, GreetRequest
from agent.system.home import Home
from agent.system.home.own_keys import public_file
from discovery.errors import QuarterdeckError
from tui.client.attach import attach
from tui.demo.demo_fleet import LOOPBACK, Fleet
from tui.demo.fleet_plan import Plan
from tui.keys.known_hosts import KnownHost, KnownHosts

BACKBONE_TIMEOUT_S = 60.0
POLL_INTERVAL_S = 0.1
LOOPBACK_ONLY = f'bind = "{LOOPBACK}"\nno_mdns = true\n'
"""Settings that keep commands and the console's own node off the LAN."""


@dataclass(frozen=True)
class Sites:
    """Running meshes in separate home folders, and the home folder of their operator."""

    operator: Home
    """The operator's configuration folder, which has the keys of all meshes. No agent runs in it."""
    fleets: dict[str, Fleet]
    """The agents of each mesh, by mesh name."""


@contextlib.asynccontextmanager
async def running_sites(plan: Plan) -> AsyncIterator[Sites]:
    """Boots each mesh in its own temporary folder, and yields when all meshes have discovered each other."""
    async with contextlib.AsyncExitStack() as cleanup:
        fleets: dict[str, Fleet] = {}
        for mesh, kinds in plan:
            fleets[mesh] = Fleet.in_home([(mesh, kinds)], None, lambda line: None)
            cleanup.push_async_callback(fleets[mesh].stop)
        # A fleet's home is removed even if this process is killed, so the operator's home lies inside one.
        first = next(iter(fleets.values()))
        operator = create_operator_home(Path(str(first.home.root), "operator"), fleets)
        for mesh, fleet in fleets.items():
            copy_mesh_keys(operator, fleet.home, mesh)
            # The nodes admit themselves with the operator's key, which a real host doesn't keep.
            key_files = (operator.operator_key_file, public_file(operator.operator_key_file))
            copies = [Path(shutil.copy(path, fleet.home.config)) for path in key_files]
            await fleet.boot()
            for path in copies:
                path.unlink()
            add_known_hosts(operator, fleet)
        sites = Sites(operator, fleets)
        await _connect_backbone(sites)
        yield sites


def create_operator_home(root: Path, meshes: Iterable[str]) -> Home:
    """Creates a configuration folder at `root`, with new keys for each of `meshes`."""
    home = Home.open(root)
    for mesh in meshes:
        create_mesh(home, mesh)
    (home.config / "config.toml").write_text(LOOPBACK_ONLY)
    return home


def copy_mesh_keys(source: Home, target: Home, mesh: str) -> None:
    """Copies the key files that a host of `mesh` needs. Doesn't copy the operator's private key or the client key."""
    shutil.copytree(source.mesh_dir(mesh), target.mesh_dir(mesh))
    shutil.copy(source.backbone_key_file, target.backbone_key_file)
    target.operators_file.touch(mode=0o600)


def add_known_hosts(home: Home, fleet: Fleet) -> None:
    """Registers the fleet's agents in the folder `home`, as known hosts and as addresses for joining their mesh."""
    for node in fleet.nodes:
        host = KnownHost(mesh=node.mesh, name=node.name, id=node.id, addr=(LOOPBACK, node.port))
        KnownHosts(home).add(host)
        with home.mesh_seeds_file(node.mesh).open("a") as seeds:
            seeds.write(f"{LOOPBACK}:{node.port}\n")


async def _connect_backbone(sites: Sites) -> None:
    """Sends the first mesh's address to the other meshes, and waits until each mesh lists all meshes."""
    first, *others = sites.fleets
    seed = (LOOPBACK, sites.fleets[first].nodes[0].port)
    for mesh in others:
        async with await attach(sites.operator, mesh=mesh) as client:
            await client.call(GREET, GreetRequest(backbone=[seed]))
    try:
        async with asyncio.timeout(BACKBONE_TIMEOUT_S):
            for fleet in sites.fleets.values():
                client = await fleet.connect(fleet.nodes[0])
                while len(await client.meshes()) < len(sites.fleets):  # noqa: ASYNC110 (another process has the state)
                    await asyncio.sleep(POLL_INTERVAL_S)
    except TimeoutError:
        raise QuarterdeckError(f"the meshes haven't found each other in {BACKBONE_TIMEOUT_S:g} s") from None
