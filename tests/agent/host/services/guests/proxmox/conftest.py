import pytest

from tests.agent.host.services.guests.proxmox.simulated_host import SimulatedHost


@pytest.fixture
def host(tmp_path, monkeypatch, clock):
    simulated = SimulatedHost(tmp_path, monkeypatch, clock)
    yield simulated
    simulated.close()
