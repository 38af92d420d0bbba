"""Tries every `qd` command with a copy of a stolen folder, before and after the lock-out."""

import shlex
import subprocess
from collections.abc import Iterator

import click
import pytest

from tests.fleet import preloaded
from tests.fleet.harness import BIN, closed_port
from tests.fleet.machines import Machine, Site, address, lock_out, wait_for_role
from tests.fleet.theft import assert_locked_out
from tui.cli.program import program
from tui.exit_codes import NOT_AUTHORISED

LOCAL = ("completion", "demo", "heartbeat", "help", "incident open", "init", "rekey", "replay")
"""These commands use only their own machine."""
JOINING = ("agent", "join", "spawn")
"""These commands don't log in as an operator. The other tests of `--stolen` start nodes and use invitations."""
OVER_SSH = ("deploy", "undeploy")
"""These commands need an ssh login, which isn't in the folder."""
WITHOUT_LOGIN = {*LOCAL, *JOINING, *OVER_SSH}

UNKNOWN_ID = "01ARZ3NDEKTSV4RRFFQ69G5FAV"
ARGUMENTS = {
    "ack": "abcdef",
    "alerts show": "abcdef",
    "append": "notes {file}",
    "apply": "{spec}",
    "check": "none",
    "checks add": "port tcp://{closed}",
    "checks pause": "none",
    "checks remove": "none",
    "checks resume": "none",
    "connect": "none",
    "console": "--plain",
    "contacts add": "phone json://{closed}/hook --no-test",
    "contacts remove": "none",
    "copy": "{file} web-1:{folder}/copied",
    "drop-replicas": "web-1 notes",
    "du": "web-1:{folder}/bin",
    "get": "file --output {folder}/fetched",
    "images rollback": "web-1/none/none",
    "import": "{monitors} --store-secrets",
    "incident": "--output {folder}/incident",
    "jobs cancel": UNKNOWN_ID,
    "jobs pause": UNKNOWN_ID,
    "jobs resume": UNKNOWN_ID,
    "jobs show": UNKNOWN_ID,
    "maintenance": "enter web-1",
    "meshes forget": "none",
    "operators grant": "{key}.pub --role admin",
    "operators revoke": "desk",
    "orders withdraw": UNKNOWN_ID,
    "put": "{file} --replicas 1",
    "reach": "{closed} web-1",
    **dict.fromkeys(("restart", "reload", "enable", "disable", "service"), "web-1/none"),
    "run": "web-1 -- true",
    "search": "text",
    "secrets remove": "none",
    "secrets set": "password",
    "silence": "fleet --for 1m",
    "specs diff": "1",
    "specs show": "1",
    "ssh": "web-1 true",
    "start": "web-1/none",
    "stop": "web-1/none",
    "suggest": "none",
    "tag": "web-1 a=b",
    "tail": "notes",
    "view": "fleet",
}
"""Arguments by command. Any other command gets the name of a host for each required argument."""
MUST_SUCCEED = ("copy", "get", "invite", "nodes", "operators grant", "put", "rotate-key", "run")
"""Commands that have their real effect before the lock-out. The others are dry runs, or name nothing that exists."""


def all_commands(group: click.Group = program, prefix: str = "") -> Iterator[tuple[str, click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        yield prefix + name, command
        if isinstance(command, click.Group):
            yield from all_commands(command, f"{prefix}{name} ")


def options_of(command: click.Command) -> set[str]:
    return {option for parameter in command.params for option in parameter.opts}


@pytest.mark.main_path
def test_every_command_can_be_sent_to_a_host_or_has_a_reason() -> None:
    commands = dict(all_commands())
    assert {name for name, command in commands.items() if "--via" not in options_of(command)} <= WITHOUT_LOGIN
    assert {*ARGUMENTS, *WITHOUT_LOGIN} <= set(commands)


def command_lines(site: Site, via: str) -> dict[str, list[str]]:
    """Returns a command line for each command that logs in, and creates the files that those name."""
    folder = site.folder
    texts = {
        "file": "text\n",
        "spec": "daemon = []\n",
        "monitors": f"endpoints:\n  - name: a\n    url: http://a:secret@127.0.0.1:{closed_port()}/\n"
        "    conditions: ['[STATUS] == 200']\n",
    }
    for name, text in texts.items():
        (folder / name).write_text(text)
    values = {name: folder / name for name in texts}
    values |= {"folder": folder, "closed": f"127.0.0.1:{closed_port()}", "key": site.new_key("granted")}
    lines = {}
    for name, command in all_commands():
        if name in WITHOUT_LOGIN:
            continue
        required = [item for item in command.params if isinstance(item, click.Argument) and item.required]
        arguments = ARGUMENTS.get(name, "web-1 " * len(required)).format(**values)
        flags = [flag for flag in ("--yes", "--dry-run") if flag in options_of(command)]
        if name in MUST_SUCCEED and "--dry-run" in flags:
            flags.remove("--dry-run")
        lines[name] = [*name.split(), "--via", via, *flags, *shlex.split(arguments)]
    lines["get"] = lines.pop("get")  # after `put`
    return lines


def attempt(thief: Machine, words: list[str]) -> subprocess.CompletedProcess[str]:
    argv = [str(BIN / "qd"), "-v", *words]
    env = thief.env | {"QD_HOME": str(thief.home), "EDITOR": "true", "VISUAL": "true"}
    if words[:2] == ["secrets", "set"]:
        return subprocess.run(argv, env=env, input="value", capture_output=True, text=True, timeout=120)
    return preloaded.run(argv, env, 120)


def has_logged_in(done: subprocess.CompletedProcess[str]) -> bool:
    return "using agent web-1" in done.stderr


@pytest.mark.fleet
@pytest.mark.parametrize("stolen", ["host", "key"])
def test_copy_of_the_folder_can_use_every_command_before_and_none_afterwards(site: Site, stolen: str) -> None:
    desk = site.desk
    web_1, web_2 = site.deploy("web-1", "web-2")
    if stolen == "host":
        desk.grant(web_2.key, "admin")
        wait_for_role([web_1.own], web_2.key, "admin")
    copy = site.copy(web_2 if stolen == "host" else desk)
    fake_ssh = site.folder / "bin" / "ssh"
    fake_ssh.parent.mkdir()
    fake_ssh.write_text("#!/bin/sh\n")
    fake_ssh.chmod(0o755)
    copy.env["PATH"] = f"{fake_ssh.parent}:{copy.env['PATH']}"
    lines = command_lines(site, address(web_1.own))

    before = {name: attempt(copy, words) for name, words in lines.items()}
    assert {name: done.stderr[-300:] for name, done in before.items() if not has_logged_in(done)} == {}
    assert [name for name, done in before.items() if done.returncode == NOT_AUTHORISED] == []
    assert {name: before[name].stderr[-300:] for name in MUST_SUCCEED if before[name].returncode} == {}

    if stolen == "host":
        lock_out(desk, "forget", "web-2")
    else:
        lock_out(desk, "operators", "revoke", "desk")

    after = {name: attempt(copy, words) for name, words in lines.items()}
    assert [name for name, done in after.items() if has_logged_in(done)] == []
    # The plain console prints the refusal and goes on, until its input ends.
    assert [name for name, done in after.items() if done.returncode == 0] == ["console"]
    assert_locked_out([copy], [web_1.own] if stolen == "host" else [web_1.own, web_2.own])
