"""Tests of logins and sessions with a fake `ssh` and a fake `sudo`, which run commands in a local shell."""

import asyncio
import gzip
import os
import signal
import sys
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from discovery.errors import LocalError
from tui.client.ssh.ssh_failure import SshFailure
from tui.deploy.ssh import ssh_login
from tui.deploy.ssh.host_scripts import NOTHING
from tui.deploy.ssh.ssh_login import ConnectionLost, HostError, PasswordRefused, Ssh, login
from tui.deploy.ssh.sudo import Sudo

pytestmark = pytest.mark.real_time

FAKE_SSH = """\
here=${0%/*}
for word; do
  case $previous in -S) socket=$word ;; -E) log=$word ;; esac
  previous=$word
done
case " $* " in
  *" -G "*) . "$here/settings" ;;
  *" -N "*) echo "$*" >"$here/master.argv"; echo $$ "$socket" >"$here/master.pid"
            . "$here/master"; : >"$socket"; exec sleep 600 ;;
  *) printf %s "$*" >"$here/session.argv"; . "$here/session"; eval "exec $word" ;;
esac
"""
FAKE_SUDO = """\
[ "$1 $2 $3" = "-S -k -p" ] || { echo "sudo: a password is required" >&2; exit 1; }
echo lecture >&2
until [ "$password" = secret ]; do
  printf "$4" >&2
  read -r password || exit 1
  echo "$password" >>"${0%/*}/passwords"
done
shift 4; exec "$@"
"""
ECHO = 'echo "quarterdeck done=$(cat)"'
GREET = """echo 'quarterdeck {"begin": 1}'; cat >/dev/null; """


class FakeSsh:
    """The programs on the PATH. The scripts `settings`, `master` and `session` decide what `ssh` does."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.messages: list[str] = []
        self.ssh = Ssh("ops@web.invalid", (), folder, self.messages.append)
        self.programs(ssh=FAKE_SSH, sudo=FAKE_SUDO, settings="echo hostname 192.0.2.1", master="", session="")

    def programs(self, **scripts: str) -> None:
        for name, script in scripts.items():
            (self.folder / name).write_text(f"#!/bin/sh\n{script}\n")
            (self.folder / name).chmod(0o755)

    def read(self, name: str) -> str:
        return (self.folder / name).read_text()

    def script(self, *arguments: Any, **options: Any) -> dict[str, str]:
        return asyncio.run(self.ssh.script(*arguments, **options))

    def log_in(self, *options: str) -> tuple[str, bool]:
        async def main() -> tuple[str, bool]:
            async with login("ops@web.invalid", options, self.messages.append) as ssh:
                return await ssh.hostname(), ssh.has_proxy

        return asyncio.run(main())

    def attempts(self, causes: list[Any]) -> AsyncMock:
        """Lets the next logins fail with these causes; None is a success."""
        attempts = AsyncMock(side_effect=[cause and SshFailure(cause, cause) for cause in causes])
        self.ssh._try_login = attempts  # type: ignore[method-assign]
        return attempts


@pytest.fixture
def fake(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeSsh:
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(ssh_login, "RETRY_PAUSES_S", [0 for _ in ssh_login.RETRY_PAUSES_S])
    monkeypatch.setattr(ssh_login, "RECONNECT_INTERVAL_S", 0)
    monkeypatch.setattr(ssh_login, "CLOSE_TIMEOUT_S", 60)
    return FakeSsh(tmp_path)


def test_login_is_unattended_and_leaves_neither_process_nor_folder(fake: FakeSsh) -> None:
    assert fake.log_in("ConnectTimeout=3") == ("192.0.2.1", False)
    argv = fake.read("master.argv").split()
    assert argv[-3:] == ["-N", "--", "ops@web.invalid"]
    assert {"-v", "BatchMode=yes", "ControlMaster=yes", "ControlPersist=no", "ClearAllForwardings=yes"} <= {
        *argv
    }
    assert "RemoteCommand=none" in argv and "StrictHostKeyChecking=accept-new" not in argv
    assert argv.index("ConnectTimeout=3") < argv.index("ConnectTimeout=10")
    pid, socket = fake.read("master.pid").split()
    assert not Path("/proc", pid).exists() and not Path(socket).parent.exists()


def test_login_follows_proxy_settings_but_always_checks_known_keys(fake: FakeSsh) -> None:
    fake.programs(
        settings="echo proxyjump jump.invalid; echo proxycommand x; echo stricthostkeychecking false"
    )
    assert fake.log_in("StrictHostKeyChecking=no") == ("", True)
    argv = fake.read("master.argv")
    assert argv.index("=accept-new") < argv.index("ProxyCommand=") < argv.index("StrictHostKeyChecking=no")
    assert "ssh://jump.invalid" in argv


def test_refused_login_shows_the_banner_and_the_touch_request_once_and_no_debug_line(fake: FakeSsh) -> None:
    log = "Permission denied (publickey)\ndebug1: Permission denied"
    fake.programs(
        master=f'echo banner; echo Confirm user presence; sleep 0.1; echo "{log}" >"$log"; exit 255'
    )
    with pytest.raises(HostError, match=r"^Permission denied \(publickey\); add your key"):
        fake.log_in()
    assert fake.messages == ["banner", "Confirm user presence"]


def test_login_link_is_shown_while_the_login_waits_for_it(fake: FakeSsh) -> None:
    link = "# To authenticate, visit: https://login.invalid/a/1"
    opened = fake.folder / "opened"
    fake.programs(
        settings="echo proxycommand x",
        master=f'echo proxy log; echo "{link}"; until [ -e {opened} ]; do sleep 0.05; done',
    )

    async def main() -> None:
        async with login("ops@web.invalid", (), opened.write_text):
            assert opened.read_text() == link

    asyncio.run(main())


def test_host_that_offers_a_password_login_gets_ssh_copy_id(fake: FakeSsh) -> None:
    fake.programs(master='echo "ops@web.invalid: Permission denied (publickey,password)." >"$log"; exit 255')
    with pytest.raises(HostError, match=r"`ssh-copy-id ops@web\.invalid`"):
        fake.log_in()


def test_changed_key_on_the_way_fails_a_login_that_ssh_completed(fake: FakeSsh) -> None:
    fake.programs(master="echo REMOTE HOST IDENTIFICATION HAS CHANGED")
    with pytest.raises(HostError, match="has changed"):
        fake.log_in()


def test_login_and_session_time_out(fake: FakeSsh, monkeypatch: pytest.MonkeyPatch) -> None:
    fake.programs(master="exec sleep 60", session="read -r line; exit")
    monkeypatch.setattr(ssh_login, "LOGIN_TIMEOUT_S", 0)
    monkeypatch.setattr(ssh_login, "START_TIMEOUT_S", 0)
    with pytest.raises(HostError, match="no login within"):
        fake.log_in()
    begin = ssh_login._spawn
    sessions = []

    async def record(*arguments: Any, **options: Any) -> asyncio.subprocess.Process:
        sessions.append(await begin(*arguments, **options))
        return sessions[-1]

    monkeypatch.setattr(ssh_login, "_spawn", record)
    with asyncio.Runner() as runner:
        with pytest.raises(HostError, match="forced command"):
            runner.run(fake.ssh.script(NOTHING))
        assert runner.run(asyncio.wait_for(sessions[0].wait(), 60)) == -signal.SIGTERM


@pytest.mark.parametrize(
    ("causes", "detour", "reported"),
    [
        (["dropped"] * 4, ["Detour=1"], "dropped"),
        (["dropped", "denied"], [], "denied"),
        (["denied"], ["Detour=1"], "denied"),
        (["host_key"], ["Detour=1"], "host_key"),
        (["unreachable"], [], "unreachable"),
        (["unreachable", "dropped"], ["Detour=1"], "unreachable"),
        (["unreachable", "denied"], ["Detour=1"], "denied"),
    ],
)
def test_only_dropped_logins_are_retried_and_only_unreachable_ones_detoured(
    fake: FakeSsh, causes: list[str], detour: list[str], reported: str
) -> None:
    attempts = fake.attempts(causes)
    with pytest.raises(HostError, match=reported) as caught:
        asyncio.run(fake.ssh.open(asyncio.Lock(), detour))
    assert attempts.call_count == len(causes)
    assert caught.value.login == (reported == "denied")
    assert caught.value.unreachable == (reported in ("dropped", "unreachable"))


def test_detour_options_take_precedence(fake: FakeSsh) -> None:
    fake.attempts(["dropped", "unreachable", None])
    fake.programs(settings='echo hostname "$2"')
    asyncio.run(fake.ssh.open(asyncio.Lock(), ["Detour=1"]))
    assert asyncio.run(fake.ssh.hostname()) == "Detour=1"
    assert fake.messages == ["no direct connection; trying through the mesh"]


def test_reconnecting_ends_at_success_refusal_or_timeout(
    fake: FakeSsh, monkeypatch: pytest.MonkeyPatch
) -> None:
    stale_socket = fake.folder / "s"
    stale_socket.touch()
    attempts = fake.attempts(["unreachable", "dropped", None, "denied", "host_key", "unreachable"])
    asyncio.run(fake.ssh.reopen())
    assert attempts.call_count == 3 and not stale_socket.exists()
    for cause in ("denied", "host_key"):
        with pytest.raises(HostError, match=cause) as caught:
            asyncio.run(fake.ssh.reopen())
        assert caught.value.login == (cause == "denied")
    monkeypatch.setattr(ssh_login, "RECONNECT_TIMEOUT_S", -1)
    with pytest.raises(ConnectionLost):
        asyncio.run(fake.ssh.reopen())


@pytest.mark.parametrize("unzip", [False, True])
def test_script_gets_the_whole_payload_over_the_shared_login(fake: FakeSsh, unzip: bool) -> None:
    data = b"x" * (ssh_login.CHUNK + 1)
    payload = fake.folder / "payload"
    payload.write_bytes(gzip.compress(data) if unzip else data)
    fake.programs(session="printf 'a banner without a line end'")
    script = f"echo done=noise; echo quarterdeck noise; echo 'quarterdeck key= é=1 '; {ECHO}"
    assert fake.script(script, payload, unzip=unzip) == {"key": "é=1", "done": data.decode()}
    assert fake.read("session.argv").startswith(
        f"-F /dev/null -S {fake.folder}/s -o ProxyCommand=false -- ops@web.invalid sh "
    )


@pytest.mark.parametrize(
    ("session", "message"),
    [
        ("exit 255", "connection was lost"),
        (GREET + "exit 255", "connection was lost"),
        (GREET + "exit 0", "exited without a result"),
        (GREET + "echo first >&2; echo last >&2; exit 1", "^last$"),
        ("echo Session open refused by peer >&2; exit 255", "raise MaxSessions"),
        (
            "echo This account is currently not available; echo; exit 1",
            "available; this user has no login shell",
        ),
        ("echo banner; echo Password change required >&2; exit 1", "required; log in there once"),
        ("echo This service allows sftp connections only; exit 1", "another user"),
        ("echo \"denied '/bin/sh -c x'\" >&2; exit 1", "^denied '…'; "),
        ("exit 0", "^the login runs a different program"),
        ('ln -s /bin/sh "$here/sh"; PATH=$here', "^dd is missing there; install coreutils$"),
    ],
)
def test_session_without_a_result_names_the_cause(fake: FakeSsh, session: str, message: str) -> None:
    fake.programs(session=session)
    with pytest.raises(HostError, match=message) as caught:
        fake.script(NOTHING)
    is_lost = message == "connection was lost"
    assert isinstance(caught.value, ConnectionLost) == caught.value.unreachable == is_lost


def test_missing_ssh_is_named(fake: FakeSsh, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(fake.folder / "empty"))
    with pytest.raises(LocalError, match="openssh-client"):
        fake.script(NOTHING)


def test_order_reports_steps_skips_noise_and_raises_its_failure(fake: FakeSsh) -> None:
    lines = """'{"done": 1}' 'quarterdeck {' 'quarterdeck ["done"]' """
    lines += """'quarterdeck {"step": "a"}' 'quarterdeck {"failed": "b"}'"""
    fake.programs(session=f"{GREET}printf '%s\\n' {lines}; exit")
    with pytest.raises(HostError, match=r"^b$"):
        asyncio.run(fake.ssh.order({}))
    assert fake.messages == ["a"]


def test_order_and_payload_reach_the_program_through_stdin(
    fake: FakeSsh, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = b"import json; print('quarterdeck', json.dumps({'done': sys.stdin.buffer.read().decode()}))"
    monkeypatch.setattr(ssh_login, "_program", lambda: (len(program), program))
    fake.ssh.sudo.password = b"secret"
    assert (
        asyncio.run(fake.ssh.order({"do": "x"}, b"keys", python=sys.executable, sudo=True))
        == '{"do": "x"}\nkeys'
    )
    assert fake.read("passwords") == "secret\n"
    assert "secret" not in fake.read("session.argv") + repr(fake.ssh.sudo)


def test_wrong_password_is_tried_once_and_forgotten(fake: FakeSsh) -> None:
    fake.ssh.sudo.password = b"wrong"
    with pytest.raises(PasswordRefused) as caught:
        fake.script(NOTHING, sudo=True)
    assert caught.value.login and fake.read("passwords") == "wrong\n"
    with pytest.raises(HostError, match="a password is required; sudo ran nothing"):
        fake.script(NOTHING, sudo=True)


def test_only_the_prompt_of_sudo_gets_the_password(fake: FakeSsh) -> None:
    fake.ssh.sudo.password = b"secret"
    prompt = "echo quarterdeck%password: >&2"
    with pytest.raises(HostError, match=r"^quarterdeck%password:$"):
        fake.script(prompt, sudo=True)
    fake.programs(sudo='shift 4; exec "$@"')
    assert fake.script(ECHO, sudo=True) == {"done": ""}
    fake.programs(session=f"{prompt}; sleep 0.05")
    assert fake.script(ECHO) == {"done": ""}


def test_data_bypasses_the_terminal_that_sudo_requires(fake: FakeSsh) -> None:
    fake.programs(
        script='IN_TERMINAL=1 exec sh -c "$2"', sudo='[ "$IN_TERMINAL$1" = 1-n ] && shift && exec "$@"'
    )
    fake.ssh.sudo = Sudo(needs_terminal=True)
    assert fake.script(NOTHING, sudo=True) == {"done": "yes"}


def test_only_retries_hold_the_shared_lock(fake: FakeSsh, monkeypatch: pytest.MonkeyPatch) -> None:
    lock = asyncio.Lock()
    held = []
    failures = [SshFailure("dropped", ""), SshFailure("unreachable", ""), None]

    async def attempt(ssh: Ssh) -> SshFailure | None:
        held.append(lock.locked())
        return failures.pop(0)

    async def main() -> None:
        async with login("web.invalid", (), print, lock, ["Detour=1"]):
            assert held == [False, True, False]

    monkeypatch.setattr(Ssh, "_try_login", attempt)
    monkeypatch.setattr("tempfile.mkdtemp", lambda **_: fake.folder / "login")
    asyncio.run(main())


def test_each_reconnect_closes_the_previous_master(fake: FakeSsh, monkeypatch: pytest.MonkeyPatch) -> None:
    close = AsyncMock()
    monkeypatch.setattr(fake.ssh, "close", close)
    fake.attempts(["dropped", None])
    asyncio.run(fake.ssh.reopen())
    assert close.await_count == 2


@pytest.mark.parametrize(
    ("setting", "path"),
    [("", None), ("none", None), ("SSH_AUTH_SOCK", None), ('"~/a b" ', "/ops/a b"), ("$HOME/a", "/ops/a")],
)
def test_login_key_is_looked_up_in_the_configured_agent(
    fake: FakeSsh, monkeypatch: pytest.MonkeyPatch, setting: str, path: str | None
) -> None:
    find = AsyncMock()
    monkeypatch.setenv("HOME", "/ops")
    monkeypatch.setattr(ssh_login, "find_login_key", find)
    monkeypatch.setattr(ssh_login, "ssh_settings", lambda *_: {"identityagent": setting})
    (fake.folder / "log").write_text("logged")
    assert asyncio.run(fake.ssh.login_key()) is find.return_value
    find.assert_awaited_once_with("logged", path)


def test_installer_is_isolated_and_its_messages_are_sanitized(fake: FakeSsh) -> None:
    text = "\\u001b[2J" + "x" * 2 * ssh_login.ERROR_TEXT_MAX
    fake.programs(
        session=f"""{GREET}printf 'quarterdeck {{"%s": "%s"}}\\n' step '{text}' failed '{text}'; exit"""
    )
    with pytest.raises(HostError) as caught:
        asyncio.run(fake.ssh.order({}, python="/own/python"))
    assert " /own/python -I -c " in fake.read("session.argv")
    for message in (fake.messages[0], str(caught.value)):
        assert message.isprintable() and len(message) == ssh_login.ERROR_TEXT_MAX
