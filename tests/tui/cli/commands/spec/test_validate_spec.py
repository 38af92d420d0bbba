"""Tests of `qd apply --check` and `--schema`, without keys or a mesh."""

import json

import pytest
from click.testing import CliRunner

from agent.spec.parser import TABLES
from tui.cli.commands.spec.apply import apply
from tui.exit_codes import USAGE, Fail

CHECK = '[[check]]\nname = "shop"\nurl = "tcp://127.0.0.1:9"\n'
DAEMON = '[[daemon]]\nname = "a"\ncommand = ["x"]\n'


@pytest.fixture
def run(tmp_path):
    def invoke(*argv, text=""):
        home = tmp_path / "home"
        result = CliRunner().invoke(
            apply, [*argv, "--home", str(home)], input=text, standalone_mode=False, catch_exceptions=False
        )
        assert not home.exists()
        return result

    return invoke


def test_valid_spec_passes_with_its_warnings(run):
    result = run("--check", "-", text=CHECK + "every = 5\n")
    assert result.stdout == "- is valid: 1 [[check]]\n"
    assert "line 4: check shop: `every`: 5 means 5 seconds" in result.stderr
    assert json.loads(run("--check", "-", "--json", text=CHECK).stdout)["entries"]["check"] == 1


@pytest.mark.parametrize(
    ("rest", "line", "cause"),
    [
        ('to = ["a"]', 4, "it belongs in [[alert]] or [[route]]"),
        ("colour = 1", 4, "the keys are name, url"),
        ('severity = "high"', 4, 'use "critical" or "warning"'),
        ("[[hosts]]", 4, "did you mean `[[host]]`?"),
        ('[["a("]]', 4, "the tables are daemon"),
        ("[host]", 4, "write [[host]]"),
        ('[[host]]\n[[host]]\ndisk_full = "97%"', 6, "disk_full = 97"),
        ("[[host]]\ndisk_full = nan", 5, "from 1 to 100"),
        ('[[host]]\nback_within = "1s"', 5, "at least 5s"),
        ('[[host]]\nignore_disks = "/a"', 5, "write ignore_disks = ["),
        ("[[route]]", 4, "no `to`"),
        ("[[route]]\nto = []", 5, "empty list"),
        pytest.param("[[route]]\n" * 101, 104, "the limit is 100", id="limit"),
        (DAEMON + 'after = ["a"]', 7, "circular dependency"),
        (DAEMON + 'cwd = "srv"', 7, "is relative"),
        (DAEMON + "[daemon.health]\ntcp = 70000", 7, "not a port"),
        ('[[alert]]\nname = "a"\nwhen = "fleet cpu>9 and mem>9"', 6, "`and` would be searched for"),
    ],
)
def test_invalid_spec_fails_with_line_and_cause(run, rest, line, cause):
    with pytest.raises(Fail, match=f"line {line}: ") as failure:
        run("--check", "-", text=CHECK + rest)
    assert failure.value.status == USAGE
    assert cause in str(failure.value)


def test_schema_describes_every_key_in_terms_that_editors_support(run):
    printed = run("--schema").stdout
    schema = json.loads(printed)
    assert set(schema["properties"]) == set(TABLES)
    for struct in TABLES.values():
        keys = schema["definitions"][struct.__name__]["properties"]
        assert tuple(keys) == struct.__struct_encode_fields__
        assert all(key["description"] for key in keys.values())
    assert '"null"' not in printed
    assert r"\Z" not in printed
