"""The setting that keeps needrestart from restarting the agent."""

from pathlib import Path

from tests.manual import MANUAL
from tui.deploy.installer.needrestart import SETTING, exempt_agent, remove_exemption


def test_setting_leaves_nothing_on_a_host_without_needrestart(tmp_path: Path) -> None:
    file = tmp_path / "needrestart" / "conf.d" / "quarterdeck.conf"
    exempt_agent(file)
    assert SETTING in file.read_text().splitlines()
    remove_exemption(file)
    remove_exemption(file)
    assert not [*tmp_path.iterdir()]


def test_file_of_the_hosts_admin_stays(tmp_path: Path) -> None:
    file = tmp_path / "quarterdeck.conf"
    file.write_text("# mine\n")
    exempt_agent(file)
    remove_exemption(file)
    assert file.read_text() == "# mine\n"


def test_manual_has_the_setting_for_hosts_that_are_set_up_by_hand() -> None:
    assert SETTING in MANUAL
