"""The machines of one mesh, and the few facts about their past that the rules need."""

import hashlib
import itertools
import re
import shutil
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from agent.system.home import make_identity
from discovery.identity import Identity
from discovery.sshkey import pub_fingerprint
from tests.sim.access.disasters.machines import Logins, Machine, System
from tests.sim.access.scene import NotPossible
from tests.sim.access.world import CommandResult, World


@dataclass(frozen=True)
class Key:
    """An operator's key."""

    name: str = field(compare=False)
    identity: Identity = field(compare=False)
    fingerprint: str

    def __str__(self) -> str:
        return self.name


@dataclass
class Disk:
    """The facts about a host that a snapshot preserves."""

    revoked: frozenset[Key] = frozenset()
    """The honest revocations that the host has stored."""
    removed: frozenset[str] = frozenset()
    """The ids of the nodes whose removal the host has stored."""
    needs_deploy: bool = False
    """True if the manual doesn't promise that the host rejoins by itself."""


@dataclass(eq=False)
class Host:
    system: System
    disk: Disk = field(default_factory=Disk)
    snapshot: tuple[Path, Disk] | None = None
    may_hold_secrets: bool = True

    def __str__(self) -> str:
        return self.system.name

    @property
    def machine(self) -> Machine:
        return self.system.machine

    @property
    def is_running(self) -> bool:
        return self.machine.node is not None


@dataclass(eq=False)
class Theft:
    """A copy of a laptop's folder, or a whole host, in the hands of a thief."""

    machine: Machine
    key: Key
    host: Host | None = None
    node_id: str = ""
    accomplices: list[Key] = field(default_factory=list)
    """The keys that the thief has granted."""
    token: str = ""
    """An unused invitation that the thief has signed."""
    is_locked_out: bool = False
    lock_out_ids: frozenset[bytes] = frozenset()
    """The ids of the revocations and removals that the admin had after the lock-out."""
    known_since_s: float | None = None
    """The time of the theft, if the admins know it."""
    moles: list[Machine] = field(default_factory=list)
    """The hosts that the thief has admitted."""

    def __str__(self) -> str:
        return f"the thief of {self.host or self.key}"


class Site:
    def __init__(self, world: World, logins: Logins) -> None:
        self.world = world
        self.logins = logins
        self.hosts: list[Host] = []
        """The honest hosts that belong to the mesh."""
        self.founding_hosts: list[Host] = []
        """The hosts that every admin has heard of."""
        self.laptops: list[Machine] = []
        self.leavers: list[Machine] = []
        """The laptops of former colleagues."""
        self.thefts: list[Theft] = []
        self.machines: list[Machine] = []
        self.backups: dict[Machine, Path] = {}
        self.revoked: set[Key] = set()
        """The keys that an honest admin has revoked, or tried to."""
        self.removed: set[str] = set()
        """The ids of the nodes that an honest admin has removed, or tried to."""
        self.retired: list[Host] = []
        """The hosts that were undeployed or reinstalled. Their snapshots still exist."""
        self.secrets: dict[str, list[Theft]] = {}
        """Each secret's name, with the thieves that must never get its value."""
        self.story: list[str] = []
        self.salt = 0
        """The number from which the current step derives its choices."""
        self._keys: dict[str, Key] = {}
        self._numbers = itertools.count(1)

    # --- choices

    def choose[T](self, options: Iterable[T]) -> T:
        """Ranks the options by a hash. A step thus mostly keeps its choices when shrinking deletes an earlier step."""
        options = list(options)
        self.require(options != [])
        return min(options, key=lambda option: hashlib.sha256(f"{self.salt} {option}".encode()).digest())

    def chance(self, question: str) -> bool:
        return self.choose((f"{question}: yes", f"{question}: no")).endswith("yes")

    def require(self, condition: bool) -> None:
        if not condition:
            raise NotPossible

    # --- queries

    def running(self) -> list[Host]:
        return [host for host in self.hosts if host.is_running]

    def reached_by(self, machine: Machine) -> list[Host]:
        return [host for host in self.running() if machine.place.reaches(host.machine.place)]

    def obeying(self, machine: Machine) -> list[Host]:
        """Returns the hosts on which a machine can log in as an admin."""
        key = machine.key
        return [host for host in self.reached_by(machine) if host.machine.response_to(key) == "admin"]

    def admins(self) -> list[Machine]:
        return [each for each in self.laptops if self.key_of(each) not in self.revoked and self.obeying(each)]

    def has_stored_lock_out(self, theft: Theft) -> bool:
        """Returns True if all honest hosts have."""
        if theft.host is not None:
            return all(theft.node_id in host.disk.removed for host in self.hosts)
        return theft.is_locked_out and all(theft.key in host.disk.revoked for host in self.hosts)

    def is_calm(self) -> bool:
        """Returns True if all hosts are connected, and all thieves are locked out of all of them."""
        are_connected = all(host.is_running and host.machine.place.side is None for host in self.hosts)
        return are_connected and all(map(self.has_stored_lock_out, self.thefts))

    def excuse_hosts(self) -> None:
        for host in self.hosts:
            host.disk.needs_deploy = True

    def key_of(self, machine: Machine) -> Key:
        return self.name_key(machine.key, f"{machine}'s key")

    def name_key(self, identity: Identity, name: str) -> Key:
        fingerprint = pub_fingerprint(identity.pub)
        if fingerprint not in self._keys:
            earlier = sum(key.name.startswith(name) for key in self._keys.values())
            self._keys[fingerprint] = Key(f"{name} {earlier + 1}" if earlier else name, identity, fingerprint)
        return self._keys[fingerprint]

    # --- changes

    def new_folder(self) -> Path:
        return self.world.folder / str(next(self._numbers))

    def copy_folder(self, folder: Path) -> Path:
        return shutil.copytree(folder, self.new_folder(), symlinks=True, ignore=shutil.ignore_patterns("run"))

    def new_machine(self, name: str, folder: Path | None = None) -> Machine:
        machine = Machine(self.world, name, folder or self.new_folder(), self.new_address())
        self.machines.append(machine)
        return machine

    def new_laptop(self, name: str) -> Machine:
        laptop = self.new_machine(name)
        make_identity(laptop.home.operator_key_file, f"{name}@laptop")
        self.laptops.append(laptop)
        return laptop

    def new_host(self, name: str, like: Machine | None = None) -> Host:
        """Returns an empty host, which takes over the address of `like`."""
        system = System(self.world, self.new_folder(), name, like.addr if like else self.new_address())
        self.machines.append(system.machine)
        self.logins.systems[name] = system
        return Host(system)

    def new_address(self) -> tuple[str, int]:
        return f"192.0.2.{next(self._numbers)}", 7420

    def run(self, machine: Machine, *arguments: str, stdin: bytes = b"") -> CommandResult:
        """Runs `qd`, and adds the command with its outcome to the story."""
        names = {key.fingerprint: f"<{key}>" for key in self._keys.values()}
        names |= {each.via: f"--via {each}" for each in self.machines}
        words = (names.get(word, word[:24]) for word in arguments if word != "--yes")
        self.story.append(f"{machine}: qd {' '.join(words)}")
        result = machine.qd(*arguments, stdin=stdin)
        if result.status:
            self.story[-1] += f"  [exit {result.status}: {_reason(result)}]"
        return result


def _reason(result: CommandResult) -> str:
    reasons = re.findall(r'"reason": "(.*)"', result.stdout)
    return " | ".join([*reasons, *result.stderr.splitlines()])
