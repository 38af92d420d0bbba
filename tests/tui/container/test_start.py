"""Tests of joining and naming in the container's entry point."""

import socket
from pathlib import Path

import pytest
from msgspec.structs import replace

from agent.mesh.admission.invitation_token import decode_token, encode_token
from agent.system.home import Home
from discovery.errors import LocalError, QuarterdeckError
from tests.fleet.harness import Fleet
from tui.container.start import choose_name, ensure_joined


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    monkeypatch.setenv("QD_HOME", str(tmp_path / "volume"))
    return Home.open()


def test_first_name_stays_when_the_host_is_renamed(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "Disk Station")
    assert choose_name(home, None) == "disk-station"
    monkeypatch.setattr(socket, "gethostname", lambda: "attic")
    assert choose_name(home, None) == choose_name(home, "cellar") == "disk-station"


def test_invalid_name_is_not_stored(home: Home) -> None:
    with pytest.raises(LocalError, match="not a node name"):
        choose_name(home, "My NAS")
    assert choose_name(home, "nas") == "nas"


def test_first_start_needs_an_invitation(home: Home) -> None:
    with pytest.raises(LocalError, match="set QD_INVITATION"):
        ensure_joined(home, "")


@pytest.mark.real_time
def test_bad_invitation_stops_a_new_host_but_not_a_member(
    home: Home, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with Fleet(tmp_path / "inviter") as fleet:
        fleet.init()
        fleet.boot("a")
        invitation = fleet.qd_json("invite")["token"]
        expired = replace(decode_token(invitation), expires_s=1)
        unknown = replace(expired, secret=bytes(16))
        with pytest.raises(QuarterdeckError, match=r"^token: not known.*qd invite`$"):
            ensure_joined(home, encode_token(unknown))
        assert ensure_joined(home, invitation) == "alpha"
    assert "joined mesh alpha" in capsys.readouterr().err

    for used in (invitation, invitation.upper(), encode_token(expired), ""):
        assert ensure_joined(home, used) == "alpha"
    assert capsys.readouterr().err == ""

    for unusable in (encode_token(unknown), encode_token(replace(unknown, mesh="beta")), invitation[:-9]):
        assert ensure_joined(home, unusable) == "alpha"
        (notice,) = capsys.readouterr().err.splitlines()
        assert "ignoring QD_INVITATION" in notice
        assert unusable not in notice

    assert ensure_joined(home, encode_token(replace(unknown, mesh="beta"))) == "alpha"
    assert "is for mesh beta, but this host is in alpha" in capsys.readouterr().err
