"""No message or page advises installing Quarterdeck by name: on a package index, that name may be anybody's."""

import re
import tomllib

import pytest

from discovery.wording import install_advice
from tests.manual import MANUAL, ROOT, TEXTS

INSTALL_BY_NAME = re.compile(
    r"""
    (?: \b(?:pip3?|pipx|uv\ pip|uv\ tool) \s+ (?:install|run) | \buv\ add | \buvx )
    (?: [\s"'`]+ -[\w=-]+ )*   # options
    [\s"'`\\]+ quarterdeck (?![\w/-])
    """,
    re.VERBOSE | re.IGNORECASE,
)
SOURCE_FOLDERS = ("agent", "discovery", "tui", "quarterdeck", "examples", "docs")


@pytest.mark.parametrize(
    ("text", "is_by_name"),
    [
        ("pip install 'quarterdeck[fido2]'", True),
        ("uv tool install --reinstall\n  quarterdeck", True),
        ('"pipx install "\n    "quarterdeck==1"', True),
        ("uvx quarterdeck", True),
        ("uv tool install --reinstall '.[fido2]'", False),
        ("pip install ./quarterdeck-*.whl", False),
        ("uv tool uninstall quarterdeck", False),
    ],
)
def test_pattern_finds_only_installs_by_name(text: str, is_by_name: bool) -> None:
    assert bool(INSTALL_BY_NAME.search(text)) is is_by_name


@pytest.mark.slow
def test_source_and_manual_never_install_by_name() -> None:
    sources = [file for folder in SOURCE_FOLDERS for file in (ROOT / folder).rglob("*.py")]
    files = {*sources, *TEXTS, *ROOT.glob("*.md"), *ROOT.glob("*.py"), *ROOT.glob("examples/*.toml")}
    assert [file for file in files if INSTALL_BY_NAME.search(file.read_text(encoding="utf-8"))] == []


@pytest.mark.parametrize("extra", ["fido2", "nats"])
def test_advice_for_an_extra_is_the_command_in_the_manual(extra: str) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert extra in project["optional-dependencies"]
    assert install_advice(extra) in " ".join(MANUAL.split())
