import pytest

from tests import free_port


def test_port_is_not_given_out_again_before_its_server_starts(monkeypatch):
    port = free_port.free_port()
    monkeypatch.setattr(free_port, "PORTS", [port])
    with pytest.raises(OSError, match="no free port"):
        free_port.free_port()
