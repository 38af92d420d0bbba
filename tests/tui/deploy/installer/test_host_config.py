"""Tests how a deploy edits config.toml."""

from pathlib import Path

import pytest

from tests.tui.deploy.fake_host import write
from tui.deploy.installer import host_config
from tui.deploy.installer.host_config import ConfigFile, setting, with_setting


@pytest.mark.parametrize(
    ("line", "value"),
    [(' "metrics"=\'a\' # "b"', "a"), ("\tmetrics = 9100", "9100"), ("metrics = true", None)],
)
def test_setting_is_found_among_similar_lines(line: str, value: str | None) -> None:
    others = "# metrics = 1\nmetrics_path = 2\n"
    assert setting(others + line, "metrics") == value
    assert with_setting(f"{others}{line}\n", "metrics", "") == others


def test_settings_go_above_tables_also_if_the_ssh_port_stays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_config, "is_open", lambda port: port == 2222)
    before = "ssh_port = 2222  # from qd deploy\n[tags]\n"
    config = ConfigFile(
        write(tmp_path / "config", before),
        {"max_role": "view", "bind": "wg0", "metrics": "9", "ssh_port": 22},
    )
    assert config.wanted() == f'metrics = "9"\nbind = "wg0"\nmax_role = "view"\n{before}'
