"""Spec files: what is read, and that everything else is one line which says where and what to do."""

import re
import string

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.spec.parser import ENTRIES_MAX, ENV_MAX, SPEC_MAX_BYTES, read_spec
from agent.spec.placement import Candidate
from agent.spec.selector import read_selector
from agent.spec.spec_file import (
    ArtifactSpec,
    ChainSpec,
    ControlHooks,
    DaemonSpec,
    FleetSpec,
    HealthCheck,
    Resources,
)
from agent.storage import user_chains
from discovery.errors import LocalError

WHOLE = """\
[[daemon]]
name = "web"
command = ["/usr/bin/web", "--port", "8080"]
on = "kind=compute,tag.zone=a"
count = 2
env = { PORT = "8080" }
cwd = "/srv"
user = "web"
stop_signal = "SIGINT"
grace_s = 5
after = ["db"]
health = { http = "http://127.0.0.1:8080/health", interval_s = 2, timeout_s = 1 }
readiness = "sd_notify"
restart_on_update = false
resources = { cpu = 0.5, memory = "512M" }
control = { drain_start = "SIGUSR1", backpressure_on = ["/bin/slow", "down"] }

[[daemon]]
name = "db"
entry_point = "db"
all = true
health.tcp = 5432

[[chain]]
name = "orders"
replicas = 5

[[artifact]]
name = "model.bin"
"""


def daemon(extra: str, name: str = "a") -> str:
    return f'[[daemon]]\nname = "{name}"\ncommand = ["x"]\n{extra}\n'


def test_whole_spec_is_read() -> None:
    spec = read_spec(WHOLE)
    web, db = spec.daemon
    assert web.command == ["/usr/bin/web", "--port", "8080"] and web.count == 2 and not web.all
    assert web.env == {"PORT": "8080"} and web.grace_s == 5 and web.after == ["db"]
    assert web.health == HealthCheck(http="http://127.0.0.1:8080/health", interval_s=2, timeout_s=1)
    assert web.resources == Resources(cpu=0.5, memory=512 << 20) and db.resources is None
    assert web.control == ControlHooks(drain_start="SIGUSR1", backpressure_on=["/bin/slow", "down"])
    assert db.entry_point == "db" and db.all and db.stop_signal == "SIGTERM" and db.restart_on_update
    assert spec.chain == [ChainSpec(name="orders", replicas=5)]
    assert spec.artifact == [ArtifactSpec(name="model.bin", replicas=3)]


@pytest.mark.parametrize(
    ("tcp", "means"),
    [
        ("6379", "127.0.0.1:6379"),
        ('"6379"', "127.0.0.1:6379"),
        ('"db.lan:80"', "db.lan:80"),
        ('"[::1]:80"', "[::1]:80"),
    ],
)
def test_tcp_check_in_any_form_becomes_host_and_port(tcp: str, means: str) -> None:
    (found,) = read_spec(daemon(f"health = {{ tcp = {tcp} }}")).daemon
    assert found.health is not None and found.health.tcp == means


@pytest.mark.parametrize(
    ("memory", "size"),
    [
        ('"512M"', 512 << 20),
        ('"2G"', 2 << 30),
        ('"1T"', 1 << 40),
        ('"3K"', 3072),
        ('"7"', 7),
        ("1_000", 1000),
    ],
)
def test_memory_in_any_form_becomes_bytes(memory: str, size: int) -> None:
    (found,) = read_spec(daemon(f"resources = {{ memory = {memory} }}")).daemon
    assert found.resources == Resources(memory=size)


def test_spec_in_force_is_not_checked_by_newer_rules() -> None:
    text = daemon("cwd='srv'") + "[[chain]]\nname='c'\n[[artifact]]\nname='c'"
    found = read_spec(text, already_applied=True)
    assert found.daemon[0].cwd == "srv" and found.chain[0].name == found.artifact[0].name
    with pytest.raises(LocalError, match="`grace`"):
        read_spec(daemon("grace=1"), already_applied=True)


@pytest.mark.parametrize(
    ("text", "printed"),
    [
        (daemon('cmd = ["x"]', "web"), "daemon web: unknown key `cmd`; did you mean `command`?"),
        (daemon("depends_on = []"), "daemon a: unknown key `depends_on`; did you mean `after`?"),
        (daemon("grace = 3"), "daemon a: unknown key `grace`; did you mean `grace_s`?"),
        (daemon("health = { tpc = 1 }"), "daemon a: unknown key `health.tpc`; did you mean `health.tcp`?"),
        (
            daemon("control = { drain = 'SIGHUP' }"),
            "daemon a: unknown key `control.drain`; did you mean `control.drain",
        ),
        (
            "[[chain]]\nname='c'\ncount=3",
            "chain c: unknown key `count`; it belongs in [[daemon]] or [[check]]",
        ),
        ("[[demon]]\nname='x'", "spec: unknown table `demon`; did you mean `[[daemon]]`?"),
        ("[daemon]\nname='x'", "daemon: not a list of tables; write [[daemon]]"),
        ("daemon = [3]", "daemon: not a list of tables"),
        ("[[daemon]]\ncommand=['x']", "daemon number 1: no `name`; add one"),
        ("[[daemon]]\nname=''\ncommand=['x']", "daemon number 1: `name`: invalid name; use"),
        ("[[daemon]]\nname='Web'\ncommand=['x']", "daemon Web: `name`: invalid name; use lowercase letters"),
        ("[[daemon]]\nname=3", "daemon number 1: `name`: expected text, got a whole number"),
        (daemon("") + daemon(""), "daemon a: `name` appears twice; rename one of them"),
        (
            "[[daemon]]\nname='a'",
            "daemon a: nothing to run; specify exactly one of command, entry_point, unit and container",
        ),
        (
            daemon("entry_point='b'"),
            "daemon a: `command` and `entry_point`; specify exactly one of command, entry_point, unit "
            "and container",
        ),
        (
            "[[daemon]]\nname='a'\ncommand='x y'",
            'daemon a: `command`: expected a list, got text; write command = ["',
        ),
        (
            "[[daemon]]\nname='a'\ncommand=['x', 3]",
            "daemon a: `command[1]`: expected text, got a whole number",
        ),
        (daemon("count=1\nall=true"), "daemon a: both `count` and `all`; keep one of them"),
        (daemon("count=0"), "daemon a: `count`: expected a whole number >= 1"),
        (daemon("grace_s=-1"), "daemon a: `grace_s`: expected a number >= 0.0"),
        (daemon("grace_s=nan"), "daemon a: `grace_s`:"),
        (daemon("health={exec=['x'],interval_s=nan}"), "daemon a: `health.interval_s`:"),
        (daemon("on='kin=compute'"), "daemon a: `on`: unknown key 'kin'; use kind, node or tag.KEY"),
        (daemon("on='compute'"), "daemon a: `on`: 'compute' is not a condition; write it as kind=compute"),
        (daemon("on='kind=a,kind=b'"), "daemon a: `on`: kind= appears twice"),
        (daemon("after=['b']"), "daemon a: `after`: no daemon b; name another"),
        (
            daemon("after=['a']"),
            "daemon a → a: `after`: circular dependency; remove one `after`",
        ),
        (
            daemon("after=['b']") + daemon("after=['a']", "b"),
            "daemon a → b → a: `after`: circular dependency",
        ),
        (daemon("health={}"), "daemon a: `health`: none of `exec`, `tcp` and `http`; specify exactly one"),
        (daemon("health={tcp=1,exec=['x']}"), "daemon a: `health`: `exec` and `tcp`; specify exactly one"),
        (daemon("health={tcp=70000}"), "daemon a: `health.tcp`: not a port; use 1 to 65535"),
        (daemon("health={tcp='localhost'}"), "daemon a: `health.tcp`: no port; write it as HOST:PORT"),
        (
            daemon("health={http='ftp://x'}"),
            "daemon a: `health.http`: not an http:// or https:// URL without a login; for anything",
        ),
        (daemon("health={http='http://x:99999'}"), "daemon a: `health.http`:"),
        (daemon("health={exec='a b'}"), "daemon a: `health.exec`: expected a list"),
        (
            daemon("stop_signal='SIGFOO'"),
            "daemon a: `stop_signal`: SIGFOO is not a signal on this host; use a name such as SIGTERM",
        ),
        (
            daemon("control={drain_start='usr1'}"),
            "daemon a: `control.drain_start`: usr1 is not a signal on this host; did you",
        ),
        (daemon("readiness='http'"), "daemon a: `readiness`: invalid enum value 'http'; use exec, sd_notify"),
        (daemon("env={A=1}"), "daemon a: `env[...]`: expected text, got a whole number"),
        (daemon("env={'A=B'='1'}"), "daemon a: `env`: 'A=B' is not a valid variable name"),
        (daemon("cwd=''"), "daemon a: `cwd`: empty"),
        (daemon("cwd='srv'"), "daemon a: `cwd`: 'srv' is relative; use an absolute path"),
        (daemon("resources={}"), "daemon a: `resources`: neither `cpu` nor `memory`; specify one, or leave"),
        (
            daemon("resources={mem=1}"),
            "daemon a: unknown key `resources.mem`; did you mean `resources.memory`?",
        ),
        (daemon("requests={cpu=1}"), "daemon a: unknown key `requests`; did you mean `resources`?"),
        (daemon("resources='512M'"), "daemon a: `resources`: expected a table, got text; write reso"),
        (
            daemon("resources={cpu='1'}"),
            "daemon a: `resources.cpu`: expected a number, got text; write it without quotes",
        ),
        (daemon("resources={cpu=0}"), "daemon a: `resources.cpu`: expected a number >= 0.001"),
        (daemon("resources={cpu=nan}"), "daemon a: `resources.cpu`: expected a number >= 0.001"),
        (daemon("resources={cpu=inf}"), "daemon a: `resources.cpu`: expected a number <= "),
        (daemon("resources={memory=0}"), "daemon a: `resources.memory`: expected a whole number >= 1"),
        (
            daemon("resources={memory='512 MB'}"),
            "daemon a: `resources.memory`: '512 MB' is not a size; write it",
        ),
        (
            daemon("resources={memory='1.5G'}"),
            "daemon a: `resources.memory`: '1.5G' is not a size; write it as",
        ),
        (daemon("resources={memory='9999999T'}"), "daemon a: `resources.memory`: expected a whole number <="),
        ("[[chain]]\nname='c'\n[[artifact]]\nname='c'", "artifact c: a chain has the same name"),
        ("[[chain]]\nname='c'\nreplicas=99", "chain c: `replicas`: expected a whole number <= 64"),
        (
            "[[chain]]\nname='c'\nkeep_bytes='64 MB'",
            "chain c: `keep_bytes`: '64 MB' is not a size; write it as 512K, 64M or 2G",
        ),
        ("[[chain]]\nname='c'\nkeep_bytes='9K'", "chain c: `keep_bytes`: out of range; use 1M to"),
        ("[[chain]]\nname='c'\nkeep_bytes=1.5", "chain c: `keep_bytes`: expected "),
        (
            "[[chain]]\nname='c'\nkeep_for='7 days'",
            "chain c: `keep_for`: not a duration; write it as 250ms, 30s, 5m, 2h or 7d",
        ),
        ("[[chain]]\nname='c'\nkeep_for='5s'", "chain c: `keep_for`: out of range; use 1m to"),
        ("[[chain]]\nname='c'\nmax_age='5d'", "chain c: unknown key `max_age`; did you mean `keep_for`?"),
        ("[[daemon]]\nname = web", "line 2: "),
        ("x=" + "[" * 100_000, "not TOML:"),
        (
            "#" * (SPEC_MAX_BYTES + 1),
            f"spec: {SPEC_MAX_BYTES + 1} bytes; at most {SPEC_MAX_BYTES} are allowed",
        ),
        ("", "the spec has no tables"),
        (
            "[[daemon]]\nname='a'\ncommand=['x']\ncount='2'",
            "daemon a: `count`: expected a whole number, got text; write it without quotes",
        ),
        ("# all of it\n", "the spec has no tables"),
        ("[[daemon]]\nname='a'\ncommand=['']", "daemon a: `command`: its first item is empty"),
        ("[[daemon]]\nname='a'\nNAME='b'", "daemon number 1: `name` appears twice"),
        ("# \ud800", "spec: it contains an incomplete character"),
        (
            "[[daemon]]\n" * (ENTRIES_MAX + 1),
            f"daemon: {ENTRIES_MAX + 1} entries; the limit is {ENTRIES_MAX}",
        ),
    ],
)
def test_invalid_spec_gives_one_line_with_entry_key_and_cure(text: str, printed: str) -> None:
    with pytest.raises(LocalError) as why:
        read_spec(text)
    message = str(why.value)
    assert re.match(rf"(line \d+: )?{re.escape(printed)}", message)
    assert "\n" not in message and len(message) < 400


def test_chain_without_limits_keeps_64_mebibytes_of_any_age() -> None:
    printed = (
        "name='a'",
        "name='b'\nkeep_bytes='2G'\nkeep_for='7d'",
        "name='c'\nkeep_bytes=5000000\nkeep_for=600",
    )
    plain, both, bare = read_spec("".join(f"[[chain]]\n{keys}\n" for keys in printed)).chain
    assert plain.keep == (64 << 20, None) == user_chains.DEFAULT_RETENTION
    assert both.keep == (2 << 30, 7 * 86_400_000) and bare.keep == (5_000_000, 600_000)


def test_empty_spec_is_accepted_if_written_explicitly() -> None:
    assert read_spec("daemon = []") == read_spec("", already_applied=True) == FleetSpec()


def test_arguments_may_be_empty() -> None:
    text = (
        "[[daemon]]\nname='a'\ncommand=['sh', "
        "'']\nhealth={exec=['test', '']}\ncontrol={drain_start=['x', '']}"
    )
    (found,) = read_spec(text).daemon
    assert found.command == ["sh", ""] and found.health is not None and found.health.exec == ["test", ""]


def test_keys_are_accepted_in_any_case() -> None:
    text = "[[Daemon]]\nName='a'\nCOMMAND=['x']\nHealth={TCP=80}\nenv={Name='1'}"
    (found,) = read_spec(text).daemon
    assert (
        found == read_spec("[[daemon]]\nname='a'\ncommand=['x']\nhealth={tcp=80}\nenv={Name='1'}").daemon[0]
    )


def test_invalid_toml_is_reported_with_its_line() -> None:
    with pytest.raises(LocalError, match=r"^line 4: .*; correct that line$"):
        read_spec('[[daemon]]\nname = "a"\n# fine\ncommand = [1,, 2]\n')


def test_control_characters_of_a_file_do_not_reach_the_error() -> None:
    with pytest.raises(LocalError) as why:
        read_spec('[[daemon]]\nname = "a"\n"x\\u001b[31m" = 1\n')
    assert "\x1b" not in str(why.value)


def test_maximum_of_daemons_is_read_in_order() -> None:
    text = "".join(daemon(f'after = ["d{n - 1}"]' if n else "", f"d{n}") for n in range(ENTRIES_MAX))
    assert [d.name for d in read_spec(text).daemon] == [f"d{n}" for n in range(ENTRIES_MAX)]


words = st.sampled_from(
    [
        "[[daemon]]",
        "[[chain]]",
        "name",
        "command",
        "=",
        '"a"',
        '["x"]',
        "1",
        "true",
        "\n",
        "health",
        "{",
        "}",
        ".",
    ]
)


@given(st.one_of(st.text(string.printable, max_size=200), st.lists(words, max_size=30).map(" ".join)))
def test_any_text_is_a_spec_or_an_error_of_one_line(text: str) -> None:
    try:
        read_spec(text)
    except LocalError as error:
        assert "\n" not in str(error)


NODE = Candidate(0x0123456789ABCDEF, "alpha.compute.0123", "compute", {"zone": "a", "rack": "7"})


@pytest.mark.parametrize(
    ("text", "fits"),
    [
        ("", True),
        (" ", True),
        ("kind=compute", True),
        ("kind=broker", False),
        ("kind=compute,tag.zone=a", True),
        (" kind = compute , tag.zone = a ", True),
        ("kind=compute,tag.zone=b", False),
        ("tag.zone=*", True),
        ("tag.disk=*", False),
        ("node=alpha.compute.0123", True),
        ("node=0123456789abcdef", True),
        ("node=alpha.compute", False),
        ("node=alpha.*", True),
        ("node=*.0123", True),
        ("node=a*e*3", True),
        ("node=*x*", False),
        ("kind=c.mpute", False),
        ("node=other,alpha.compute.0123", True),
        ("kind=broker, compute ,tag.zone=b,a", True),
        ("kind=broker,gateway", False),
        ("kind=broker,compute,tag.zone=b,c", False),
    ],
)
def test_selector_matches_nodes_for_which_every_term_matches(text: str, fits: bool) -> None:
    assert read_selector(text).matches(NODE) is fits


@pytest.mark.parametrize(
    ("text", "fits"),
    [("", False), ("tag.zone=a", False), ("kind=console", True), ("node=me", True), ("kind=*", True)],
)
def test_console_matches_only_selectors_on_kind_or_node(text: str, fits: bool) -> None:
    assert read_selector(text).matches(Candidate(1, "me", "console", {"zone": "a"})) is fits


@pytest.mark.parametrize(
    "text", ["a", "=a", "kind=", "kind=a,", ",", "tag.=a", "tag=a", "colour=x", "a,kind=b"]
)
def test_invalid_selector_is_refused(text: str) -> None:
    with pytest.raises(LocalError, match="; "):
        read_selector(text)


def adopted(text: str) -> DaemonSpec:
    return read_spec(f"[[daemon]]\nname = 'web'\n{text}").daemon[0]


@pytest.mark.parametrize(
    ("text", "adopts"),
    [
        ("unit = 'nginx'", ("unit", "nginx.service")),
        ("unit = 'nginx.service'", ("unit", "nginx.service")),
        ("unit = 'postgresql@15-main'", ("unit", "postgresql@15-main.service")),
        ("container = 'pihole'", ("container", "pihole")),
    ],
)
def test_unit_and_container_without_a_count_run_on_all_nodes(text: str, adopts: tuple[str, str]) -> None:
    found = adopted(text)
    assert (found.adopts, found.all, found.count) == (adopts, True, None)
    counted = adopted(f"{text}\ncount = 2")
    assert (counted.all, counted.count) == (False, 2)


@pytest.mark.parametrize(
    ("text", "printed"),
    [
        ("unit = 'x.timer'", "not a systemd service; name the service that it starts, usually x.service"),
        ("unit = 'getty@'", "not a systemd service"),
        ("unit = ''", "not a systemd service"),
        ("unit = 'debug-shell'", "opens a shell"),
        ("container = 'a/b'", "not a container name"),
        ("unit = 'nginx'\ngrace_s = 3", "`grace_s`: systemd manages this for a unit"),
        ("container = 'box'\nenv = { A = '1' }", "`env`: its engine manages this for a container"),
        ("unit = 'nginx'\ncommand = ['x']", "`command` and `unit`; specify exactly one"),
    ],
)
def test_invalid_unit_or_container_is_refused_with_the_reason(text: str, printed: str) -> None:
    with pytest.raises(LocalError, match=re.escape(printed)):
        adopted(text)


def test_health_over_https_is_read() -> None:
    text = daemon("health={http='https://x/health'}")
    assert read_spec(text).daemon[0].health.http == "https://x/health"


@pytest.mark.parametrize("query", ["+X-Key=abc", "%2BX-Key=abc"])
def test_alert_url_that_sets_a_header_is_refused(query: str) -> None:
    with pytest.raises(LocalError, match="`to`: the URL contains a login"):
        read_spec(f'[[alert]]\nname = "a"\nwhen = "fleet"\nto = ["json://host/path?{query}"]\n')


def test_daemon_with_too_many_variables_is_refused() -> None:
    variables = ", ".join(f'V{number} = ""' for number in range(ENV_MAX + 1))
    with pytest.raises(LocalError, match=f"`env`: {ENV_MAX + 1} variables"):
        read_spec(f'[[daemon]]\nname = "a"\ncommand = ["a"]\nenv = {{ {variables} }}\n')
