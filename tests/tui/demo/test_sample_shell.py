"""The commands of a demo host."""

from pathlib import Path

import pytest

from tui.demo.sample_hosts import HostState
from tui.demo.sample_shell import PATCH_STEP, SampleShell


@pytest.fixture
def state(tmp_path: Path) -> HostState:
    state = HostState(tmp_path / "db-1")
    state.boot()
    return state


@pytest.mark.parametrize(
    ("line", "status", "text"),
    [
        ("uptime", 0, " up "),
        ("hostname", 0, "db-1"),
        ("df -h", 0, "54%  /srv"),
        ("ls -l /var", 0, "cache  lib  log"),
        ("echo 'a; b'", 0, "a; b"),
        ("unknown-tool", 127, "has these commands"),
        ("uptime|hostname", 2, "no pipes"),
        ("echo 'open", 2, "quotation"),
        ("sed -i s/a/b/ missing.conf", 1, "No such file"),
        ("sed -i s/a/b/ ../outside.conf", 2, "supports only"),
    ],
)
def test_line_gives_status_and_output(
    state: HostState, capsys: pytest.CaptureFixture[str], line: str, status: int, text: str
) -> None:
    assert SampleShell(state).run(["sh", "-c", line]) == status
    assert text in "".join(capsys.readouterr())


def test_sed_corrects_the_configuration_of_a_service(state: HostState) -> None:
    config = state.folder / "payments.conf"
    config.write_text("curency = EUR\n")
    assert SampleShell(state).run_line("sed -i 's/curency/currency/' payments.conf") == 0
    assert config.read_text() == "currency = EUR\n"


def test_security_patch_leaves_other_upgrades_pending(state: HostState) -> None:
    assert SampleShell(state).run([PATCH_STEP, "upgrade", "--security"]) == 0
    assert [each.name for each in state.pending()] == ["tzdata", "curl", "rsync"]


def test_patch_plan_outside_the_node_is_refused(state: HostState, tmp_path: Path) -> None:
    assert SampleShell(state).run([PATCH_STEP, "prepare", f"--plan={state.node_folder}/../plan"]) == 1
    assert not (tmp_path / "plan").exists()
