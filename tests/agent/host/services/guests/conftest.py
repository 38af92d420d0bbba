import pytest

from agent.process.machine import machine
from tests.agent.host.services.guests.fake_host import FakeHost


@pytest.fixture
def host(tmp_path, socket_folder, monkeypatch):
    monkeypatch.setenv("DOCKER_HOST", f"unix://{socket_folder}/none")
    monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", f"unix:path={socket_folder}/none")
    monkeypatch.setattr(type(machine()), "root", tmp_path)
    return FakeHost(tmp_path)
