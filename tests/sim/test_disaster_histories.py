"""Plays seeded histories of snapshots, partitions, thefts and recoveries, and checks the rules of `disasters.rules`.

The agents, `qd` and the installer of `qd deploy` are real; time, the network, ssh and systemd are simulated. A new history
that fails is shrunk, and its story is printed.
"""

import random
from pathlib import Path

import pytest

from tests.sim.access.disasters.history import generate, play, shrink

DEFAULT_SEEDS = (2472567, 9100033)
"""These use many kinds of step. A change to the steps changes every history, so known cases go into `test_disasters.py`."""
SOAK_HISTORIES = 60


@pytest.mark.slow
@pytest.mark.parametrize("number", DEFAULT_SEEDS)
def test_history_keeps_the_rules(number: int, tmp_path: Path) -> None:
    play(generate(number), number, tmp_path)


@pytest.mark.soak
def test_new_histories_keep_the_rules(rng: random.Random, tmp_path: Path) -> None:
    for seed in rng.sample(range(2**32), SOAK_HISTORIES):
        history = generate(seed)
        try:
            play(history, seed, tmp_path / str(seed))
        except AssertionError as error:
            raise shrink(history, seed, error) from None
