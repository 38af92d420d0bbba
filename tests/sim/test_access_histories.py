"""Follows meshes through seeded histories. After every step, each node accepts exactly the keys that a model expects.

The nodes and the `qd` commands are real; time, the network and the machines are simulated (`tests/sim/access`). To repeat
a failed history, add its seed to `DEFAULT_SEEDS`. `test_disaster_histories.py` adds partitions and snapshots.
"""

import random
from pathlib import Path

import pytest

from tests.sim.access.history import BEGINNINGS, WEIGHTS, play

DEFAULT_SEEDS = (1, 2, 0, 17)
"""Together, these histories use every step. A change to the steps or their weights changes every history."""
SOAK_HISTORIES = 100
REBUILD_AFTER_A_MISSED_ROTATION = 1368377511
THEFT_JUST_AFTER_A_START = 1182


@pytest.mark.parametrize("number", DEFAULT_SEEDS[:2])
def test_history_matches_the_model(number: int, tmp_path: Path) -> None:
    play(number, tmp_path)


@pytest.mark.slow
def test_default_histories_match_the_model_and_use_every_step(tmp_path: Path) -> None:
    used: set[str] = set()
    for seed in DEFAULT_SEEDS:
        used |= play(seed, tmp_path / str(seed))
    assert used == {step.__name__ for step in (*BEGINNINGS, *WEIGHTS)}


@pytest.mark.slow
def test_rebuilt_mesh_has_no_key_that_a_thief_holds(tmp_path: Path) -> None:
    assert "rebuild" in play(REBUILD_AFTER_A_MISSED_ROTATION, tmp_path)


@pytest.mark.slow
def test_lock_out_removes_the_offline_hosts_that_a_new_agent_has_not_missed_yet(tmp_path: Path) -> None:
    assert "steal_laptop" in play(THEFT_JUST_AFTER_A_START, tmp_path)


@pytest.mark.soak
def test_new_histories_match_the_model(rng: random.Random, tmp_path: Path, subtests: pytest.Subtests) -> None:
    for seed in rng.sample(range(2**32), SOAK_HISTORIES):
        with subtests.test(seed=seed):
            play(seed, tmp_path / str(seed))
