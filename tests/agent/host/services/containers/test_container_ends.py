"""Which ends of containers without a restart policy a person hears of."""

import pytest

from agent.host.services.containers.container_ends import is_meant_to_run

COMPOSE = {"com.docker.compose.config-hash": "abc"}


@pytest.mark.parametrize(
    ("labels", "has_terminal", "minutes", "counts"),
    [
        (COMPOSE, True, 0, True),
        (COMPOSE | {"com.docker.compose.oneoff": "False"}, False, 0, True),
        (COMPOSE | {"com.docker.compose.oneoff": "True"}, False, 30, False),
        ({"com.docker.compose.project": "from-the-image"}, False, 0, False),
        ({"com.docker.swarm.task.id": "x"}, False, 30, False),
        ({"io.kubernetes.pod.uid": "x"}, False, 30, False),
        (None, False, 9, False),
        (None, False, 10, True),
        (None, True, 30, False),
    ],
)
def test_container_that_is_meant_to_run(labels, has_terminal, minutes, counts):
    state = {"StartedAt": "2026-01-01T10:00:00.5Z", "FinishedAt": f"2026-01-01T10:{minutes:02}:00.5Z"}
    assert is_meant_to_run({"Config": {"Labels": labels, "Tty": has_terminal}, "State": state}) is counts
