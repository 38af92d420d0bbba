"""Tests of the options that keep the settings of ~/.ssh/config from redirecting an ssh that is started here."""

from pathlib import Path

import pytest

from tui.client.ssh.openssh import FOREGROUND, option_args, without_sharing


def test_old_ssh_gets_no_option_that_it_would_refuse(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    for version, (listed, left_out) in {
        "8.4": (
            "permitlocalcommand no",
            {"StdinNull=no", "ForkAfterAuthentication=no", "ChannelTimeout=none"},
        ),
        "9.2": ("sessiontype default\\nstdinnull no\\nforkafterauthentication no", {"ChannelTimeout=none"}),
    }.items():
        monkeypatch.setenv("PATH", str(tmp_path / version))
        (tmp_path / version).mkdir()
        program = tmp_path / version / "ssh"
        program.write_text(f"#!/bin/sh\nprintf '{listed}\\n'\n")
        program.chmod(0o755)
        assert set(FOREGROUND) - set(option_args(FOREGROUND)) == left_out


def test_own_command_with_ssh_shares_no_connection() -> None:
    assert without_sharing(["/usr/bin/ssh", "10.0.0.5", "ssh"]) == [
        *("/usr/bin/ssh", "-o", "ControlMaster=no", "-o", "ControlPath=none", "10.0.0.5", "ssh"),
    ]
    assert without_sharing(["ping", "10.0.0.5"]) == ["ping", "10.0.0.5"]
