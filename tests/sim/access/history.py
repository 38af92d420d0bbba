"""Plays one seeded history, and compares the product with the model after every step.

A step takes a `Scene`, chooses what to do from the model alone, and then changes both the real `World` and the `Model`.
"""

import random
from pathlib import Path

from tests.sim.access import access_steps, host_steps, theft_steps
from tests.sim.access.scene import NotPossible, Scene
from tests.sim.access.world import open_world

STEPS = 30
BEGINNINGS = (host_steps.create_first_mesh, host_steps.open_released_mesh)
WEIGHTS = {
    host_steps.create_second_mesh: 3,
    host_steps.add_host: 4,
    host_steps.readmit: 6,
    host_steps.invite: 4,
    host_steps.join: 4,
    host_steps.stop_node: 2,
    host_steps.start_host: 3,
    host_steps.upgrade: 8,
    host_steps.open_console: 3,
    host_steps.clone: 2,
    host_steps.rebuild: 2,
    host_steps.rotate_key: 2,
    access_steps.grant: 6,
    access_steps.limit: 4,
    access_steps.revoke: 3,
    access_steps.remove_last_admin: 1,
    access_steps.add_line: 3,
    access_steps.remove_line: 1,
    access_steps.pass_time: 2,
    theft_steps.steal_host: 2,
    theft_steps.steal_laptop: 2,
    theft_steps.steal_personal_key: 1,
}
"""Each kind of step, with its relative frequency where it is possible."""


def play(seed: int, folder: Path) -> set[str]:
    """Returns the names of the steps that the history used. A failure has the seed and the steps as a note."""
    rng = random.Random(seed)
    used = set()
    with open_world(folder, seed) as world:
        scene = Scene(world, rng)
        try:
            step = rng.choices(BEGINNINGS, weights=(2, 1))[0]
            while len(scene.log) < STEPS:
                try:
                    step(scene)
                except NotPossible:
                    pass
                else:
                    used.add(step.__name__)
                    scene.settle()
                    scene.checks.check_all()
                step = rng.choices(list(WEIGHTS), list(WEIGHTS.values()))[0]
        except Exception as error:
            steps = (f"{number:3}. {text}" for number, text in enumerate(scene.log, 1))
            error.add_note("\n".join([f"history {seed} failed at its last step:", *steps]))
            raise
    return used
