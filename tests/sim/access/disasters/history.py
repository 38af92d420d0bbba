"""Plays a history of accidents, thefts and commands, checks the rules after every step, and then recovers the mesh.

There is no exact model of who may do what: in a partition, several outcomes are right.
"""

import contextlib
import random
import tempfile
import traceback
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest

from tests.sim.access.disasters import accident_steps, admin_steps, reader_steps, rules, thief_steps
from tests.sim.access.disasters.machines import Logins
from tests.sim.access.disasters.site import Site
from tests.sim.access.scene import NotPossible
from tests.sim.access.world import open_world

Step = Callable[[Site], None]
History = Sequence[tuple[Step, int]]
"""The steps, each with the number from which it derives its choices."""

STEPS = 24
PAUSE_S = 8
OPENING = (accident_steps.take_snapshot, thief_steps.steal_laptop, accident_steps.partition)
"""Steps that many others need. Each is played up to twice."""
WEIGHTS: dict[Step, int] = {
    accident_steps.power_off: 2,
    accident_steps.boot: 3,
    accident_steps.partition: 3,
    accident_steps.heal: 2,
    accident_steps.calm_down: 1,
    accident_steps.take_snapshot: 3,
    accident_steps.restore_snapshot: 3,
    accident_steps.restore_retired_host: 1,
    accident_steps.lose_access_file: 1,
    accident_steps.back_up_laptop: 1,
    accident_steps.restore_laptop: 1,
    admin_steps.add_host: 1,
    admin_steps.redeploy: 3,
    admin_steps.convert: 4,
    admin_steps.reinstall: 1,
    admin_steps.undeploy: 1,
    admin_steps.grant: 2,
    admin_steps.revoke: 2,
    admin_steps.rotate_key: 2,
    admin_steps.set_secret: 2,
    admin_steps.tag_as_root: 2,
    admin_steps.lock_out: 4,
    admin_steps.recover_without_backup: 1,
    reader_steps.read_as_root: 1,
    reader_steps.read_with_key: 2,
    reader_steps.reuse_ticket: 1,
    thief_steps.steal_laptop: 3,
    thief_steps.steal_host: 1,
    thief_steps.revoke_admin: 3,
    thief_steps.grant_accomplice: 1,
    thief_steps.backdate_grant: 1,
    thief_steps.backdate_admission: 1,
    thief_steps.invite: 1,
    thief_steps.join_after_lock_out: 1,
    thief_steps.remove_host: 1,
    thief_steps.replace_mesh_key: 1,
    thief_steps.start_node: 2,
    thief_steps.lie: 3,
    thief_steps.lie_at_restart: 1,
}


def generate(seed: int) -> History:
    """Each history omits some kinds of step and favours others, so that those meet more often ("swarm testing")."""
    rng = random.Random(seed)
    weights = {step: weight * rng.choice((0, 0, 1, 1, 3)) for step, weight in WEIGHTS.items()}
    steps = [step for step in OPENING for _ in range(rng.randrange(3))]
    steps += rng.choices(list(weights), list(weights.values()), k=STEPS)
    return [(step, rng.getrandbits(32)) for step in steps]


@contextlib.contextmanager
def open_site(folder: Path, seed: int) -> Iterator[Site]:
    """Yields a mesh of three hosts, with the admins ann and bob. A failure gets the story as a note."""
    with open_world(folder, seed) as world, pytest.MonkeyPatch.context() as patch:
        site = Site(world, Logins(folder, patch))
        site.salt = seed
        try:
            admin_steps.found_mesh(site)
            yield site
        except Exception as error:
            lines = (f"{number:3}. {text}" for number, text in enumerate(site.story, 1))
            error.add_note("\n".join([f"history {seed}:", *lines]))
            raise
        finally:
            for machine in site.machines:
                machine.stop_node()


def play(history: History, seed: int, folder: Path) -> set[Step]:
    """Returns the kinds of step that were possible."""
    used = set()
    with open_site(folder, seed) as site:
        for step, site.salt in history:
            with contextlib.suppress(NotPossible):
                step(site)
                used.add(step)
                check(site)
        accident_steps.calm_down(site)
        admin_steps.recover(site)
        check(site)
    return used


def check(site: Site) -> None:
    rules.removals_are_kept(site)
    site.world.run_for(PAUSE_S)
    rules.removals_are_kept(site)
    rules.secrets_stay_with_holders(site)
    rules.no_agent_fails(site)


def shrink(history: History, seed: int, error: AssertionError) -> AssertionError:
    """Deletes steps as long as the same rule fails, and returns the last failure."""
    size = len(history) // 2
    while size:
        for start in reversed(range(0, len(history), size)):
            shorter = [*history[:start], *history[start + size :]]
            try:
                with tempfile.TemporaryDirectory() as folder:
                    play(shorter, seed, Path(folder))
            except AssertionError as other:
                if _origin(other) == _origin(error):
                    history, error = shorter, other
        size //= 2
    return error


def _origin(error: AssertionError) -> list[str]:
    frames = traceback.extract_tb(error.__traceback__)
    return [frame.line for frame in frames if frame.filename == rules.__file__] or [frames[-1].line]
