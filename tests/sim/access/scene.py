"""The state of one history, with the changes that several steps make to both the model and the world."""

import itertools
import random
from collections.abc import Iterable

from tests.sim.access.checks import Checks
from tests.sim.access.model import ADMIN, Machine, Mesh, Model, Node, Operator
from tests.sim.access.world import World

RELOAD_S = 1.5
"""Time in which a node notices a changed file, and a mesh key with `--retire 1s` retires."""


class NotPossible(Exception):
    """The current state doesn't allow this kind of step. A step raises this before it changes anything."""


class Scene:
    def __init__(self, world: World, rng: random.Random) -> None:
        self.world = world
        self.rng = rng
        self.model = Model()
        self.checks = Checks(self.model, world)
        self.log: list[str] = []
        """One line for each step."""
        self._numbers = itertools.count(1)

    def settle(self) -> None:
        """Runs the nodes until the connected ones agree."""
        self.model.replicate()
        self.world.run_until(self.checks.replication_lag)
        self.world.run_for(RELOAD_S)
        self.world.run_until(self.checks.replication_lag)

    # --- choices

    def choose[T](self, options: Iterable[T]) -> T:
        options = list(options)
        if not options:
            raise NotPossible
        return self.rng.choice(options)

    def require(self, condition: bool) -> None:
        if not condition:
            raise NotPossible

    def chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def choose_admin(self) -> tuple[Operator, Node]:
        """Returns an admin of any mesh, and a connected host of that mesh."""
        mesh = self.choose(self.model.meshes)
        return self.choose(self.model.admins(mesh)), self.choose(self.model.connected_hosts(mesh))

    def new_name(self, prefix: str) -> str:
        return f"{prefix}-{next(self._numbers):02}"

    # --- machines

    def new_machine(self, name: str, *, is_laptop: bool) -> Machine:
        """Returns a machine that isn't part of the model until it gets a mesh."""
        return Machine(name, is_laptop, f"root@{name}", {f"root@{name}": ADMIN})

    def add_mesh(self, machine: Machine, mesh: Mesh) -> None:
        """Records that a machine has received a mesh's keys."""
        if mesh not in machine.meshes:
            machine.meshes.append(mesh)
        if machine not in self.model.machines:
            self.model.machines.append(machine)
        self.world.read_keys_of(machine)

    def copy_machine(self, original: Machine, name: str) -> Machine:
        machine = Machine(
            name, original.is_laptop, original.own_key, dict(original.lines), list(original.meshes)
        )
        machine.former_keys = set(original.former_keys)
        self.model.machines.append(machine)
        self.world.copy_home(original, machine)
        return machine

    def replace_own_key(self, machine: Machine, own_key: str) -> None:
        """Records that a machine has a new operator key."""
        if machine.own_key in machine.lines:
            machine.lines[own_key] = machine.lines.pop(machine.own_key)
        machine.former_keys.add(machine.own_key)
        machine.own_key = own_key
        self.world.read_keys_of(machine)

    def update_records(self, admin: Operator, mesh: Mesh) -> None:
        """Gives the admin's machine the current access records. An invitation also signs for inherited members."""
        self.world.qd_as(admin, self.model.connected_hosts(mesh)[0], "invite").json()

    # --- nodes

    def start(self, node: Node) -> None:
        if node not in self.model.nodes:
            self.model.nodes.append(node)
        node.is_running = True
        node.needs_upgrade = False
        self.world.start(node)

    def start_self_admitted(self, node: Node, admin: Operator) -> None:
        """Starts a node that admits itself. Without a valid mesh key, it needs a command to deliver that record."""
        is_apart = not self.checks.has_valid_mesh_key(node)
        self.start(node)
        if is_apart:
            self.update_records(admin, node.mesh)

    def stop(self, node: Node) -> None:
        if node.is_running:
            node.is_running = False
            self.world.stop(node)
