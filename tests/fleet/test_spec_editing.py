"""Tests of `qd checks add`, `qd edit`, the console's forms and the protection from outdated files, with real agents."""

import asyncio
import os
import shlex
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import patch

import asyncssh
import pytest
from click.shell_completion import ShellComplete

from agent.system.home import Home
from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import BIN, Fleet, closed_port
from tests.tui.console.console_fixture import console
from tests.waiting import wait_until
from tui.cli.program import program
from tui.ops.scope import Scope

pytestmark = pytest.mark.fleet

URL = f"tcp://127.0.0.1:{closed_port()}"
SPEC = f'# Our checks\n[[check]]\nname = "shop"\nurl = "{URL}"\n'


def succeeds(fleet: Fleet, *arguments: str, **env: str) -> str:
    done = fleet.qd(*arguments, **env)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def active_text(fleet: Fleet, *options: str) -> str:
    return fleet.qd("apply", "--show", *options).stdout


def grant_key(fleet: Fleet, path: Path, role: str) -> str:
    """Returns the option that signs with a new key of this role."""
    key = asyncssh.generate_private_key("ssh-ed25519", comment=path.name)
    key.write_private_key(path)
    path.chmod(0o600)
    key.write_public_key(f"{path}.pub")
    succeeds(fleet, "operators", "grant", f"{path}.pub", "--role", role)
    return f"--operator-key={path}"


@pytest.fixture
def spec_file(fleet: Fleet, tmp_path: Path) -> str:
    """Starts a host named `add`, and applies SPEC from a file."""
    fleet.agent("add").start().wait("node.ready")
    path = tmp_path / "fleet.toml"
    path.write_text(SPEC)
    succeeds(fleet, "apply", str(path))
    return str(path)


@pytest.mark.main_path
def test_check_is_added_paused_resumed_and_removed(fleet: Fleet, spec_file: str, tmp_path: Path) -> None:
    wait_until(lambda: fleet.qd_json("checks", "add"), "the host `add` lists its check")
    assert "+ check blog" in succeeds(fleet, "checks", "add", "blog", URL, "--dry-run")
    assert fleet.qd("checks", "add", "shop", URL).returncode == 2
    assert (
        fleet.qd("checks", "remove", "shop", grant_key(fleet, tmp_path / "olga", "operate")).returncode == 4
    )
    succeeds(fleet, "checks", "add", "blog", URL, "--every", "5m")
    succeeds(fleet, "checks", "pause", "shop")
    expected = f'{SPEC}enabled = false\n\n[[check]]\nname = "blog"\nurl = "{URL}"\nevery = "5m"\n'
    assert active_text(fleet) == expected
    assert (fleet.home / "config/specs/alpha.toml").read_text() == expected

    preview = succeeds(fleet, "apply", spec_file, "--dry-run")
    assert "removes check blog" in preview and "reverts check shop" in preview
    succeeds(fleet, "checks", "resume", "shop")
    succeeds(fleet, "checks", "remove", "blog")
    assert active_text(fleet) == SPEC


def test_outdated_file_of_a_script_is_refused(fleet: Fleet, spec_file: str, tmp_path: Path) -> None:
    as_bob = grant_key(fleet, tmp_path / "bob", "admin")
    newer = tmp_path / "newer.toml"
    newer.write_text(SPEC + SPEC.replace("shop", "blog"))
    succeeds(fleet, "apply", str(newer), as_bob)
    active, outdated = (row["id"] for row in fleet.qd_json("specs"))

    assert fleet.qd_json("apply", spec_file, "--base", outdated)[0]["code"] == "superseded"
    assert "warning" not in succeeds(fleet, "apply", spec_file, "--dry-run", "--base", active[-8:])
    assert "warning" not in succeeds(fleet, "apply", spec_file, "--dry-run", as_bob)
    for flags in ((), ("--yes",), ("--json",)):
        done = fleet.qd("apply", spec_file, *flags)
        assert done.returncode == 1 and "removes check blog, which bob added" in done.stderr
        assert f"--base {active}" in done.stdout + done.stderr and "blog" in active_text(fleet)
    assert fleet.qd("apply", spec_file, grant_key(fleet, tmp_path / "olga", "operate")).returncode == 4
    succeeds(fleet, "checks", "pause", "blog")
    assert "removes check blog, which bob added" in fleet.qd("apply", spec_file).stderr
    succeeds(fleet, "apply", spec_file, "--base", fleet.qd_json("specs")[0]["id"])
    succeeds(fleet, "apply", "--restore", active, as_bob)
    succeeds(fleet, "checks", "pause", "shop", as_bob)
    assert "reverts check shop" in succeeds(fleet, "apply", str(newer), as_bob)


def test_concurrent_additions_through_different_hosts_all_stay(fleet: Fleet) -> None:
    fleet.boot("a", "b")
    names = ["a1", "b1", "a2", "b2"]
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda name: succeeds(fleet, "checks", "add", name, URL, "--via", name[0]), names))
    wait_until(lambda: active_text(fleet).count("[[check]]") == len(names), "the spec has all checks")


def test_edit_applies_the_text_or_keeps_it_as_a_draft(fleet: Fleet, spec_file: str) -> None:
    drafts = fleet.home / "state/spec.drafts"
    assert "nothing to change" in succeeds(fleet, "edit", VISUAL="", EDITOR="true")
    succeeds(fleet, "edit", VISUAL="sed -i s/shop/store/")
    assert list(drafts.iterdir()) == []

    colleague = shlex.join([str(BIN / "qd"), "checks", "pause", "store", "--home", str(fleet.home)])
    for script, status, cause in (
        ('echo mine >>"$0"', 2, "line 5"),
        ('echo "# mine" >>"$0"; false', 1, "exited with status 1"),
        (f'echo "# mine" >>"$0"; {colleague}', 1, "superseded"),
    ):
        done = fleet.qd("edit", VISUAL=shlex.join(["sh", "-c", script]))
        [draft] = drafts.iterdir()
        assert done.returncode == status and cause in done.stderr and str(draft) in done.stderr, done.stderr
        assert draft.read_text().endswith("mine\n")
        draft.unlink()
    assert active_text(fleet) == SPEC.replace("shop", "store") + "enabled = false\n"


def test_shell_completes_the_names_of_checks(fleet: Fleet, spec_file: str) -> None:
    def complete(*arguments: str) -> list[str]:
        words = ["checks", "--home", str(fleet.home), *arguments[:-1]]
        return [
            item.value for item in ShellComplete(program, {}, "qd", "").get_completions(words, arguments[-1])
        ]

    with patch.dict(os.environ, fleet.env), patch("tui.cli.completion.TIMEOUT_S", 60):
        assert complete("re") == ["remove", "resume"]
        wait_until(lambda: complete("pause", "sh") == ["shop"], "the check is completed")


def test_console_forms_change_only_the_chosen_mesh(fleet: Fleet, spec_file: str) -> None:
    fleet.init("beta")
    fleet.agent("b1", mesh="beta").start().wait("node.ready")
    scope = Scope(Home.open(fleet.home), None, None, None, False, {})

    async def main(receiver: AlertReceiver) -> None:
        async with console(
            clients=[scope.attach_across], size=(130, 40), find_signer=scope.signer, home=scope.home
        ) as here:
            await here.shows("b1")
            # Mesh alpha lists b1 too, but can't read beta's spec.
            await here.until(lambda: here.app.ctx.session.client.connections.get("beta"), "a login to beta")
            await here.press(":", "=checks @beta", "enter", "A", "=shop", "tab", f"={URL}", "enter")
            await here.shows("Add check shop to mesh beta?")
            await asyncio.to_thread(succeeds, fleet, "checks", "add", "blog", URL, "--mesh", "beta")
            await here.press("enter")
            await here.shows("The spec has changed. Add check shop")
            await here.press("enter")
            entries = here.app.ctx.sent_ops.entries
            await here.until(lambda: entries[-1].succeeded, "the check is added")

            await here.press(":", "=contacts @beta", "enter", "A", "=phone", "tab", f"={receiver.url}")
            receiver.status = 403
            await here.press("enter")
            await here.until(lambda: here.app.overlays.current, "the form reopens")
            assert "403" in here.app.overlays.current.error
            receiver.status = 200
            await here.press("enter")
            await here.until(
                lambda: here.app.navigator.current.name_text() == "phone", "the contact is listed"
            )
            await here.press("ctrl+t")
            await here.until(lambda: entries[-1].reason == "b1 sent a test", "the test is sent")

    with patch.dict(os.environ, fleet.env), AlertReceiver() as receiver:
        asyncio.run(main(receiver))
    beta = active_text(fleet, "--mesh", "beta")
    assert "blog" in beta and "shop" in beta
    assert (fleet.home / "config/specs/beta.toml").read_text() == beta
    assert active_text(fleet, "--mesh", "alpha") == SPEC
    assert fleet.qd_json("contacts", "--mesh", "alpha") == []


def test_console_pauses_resumes_and_removes_a_check(fleet: Fleet, spec_file: str) -> None:
    scope = Scope(Home.open(fleet.home), None, None, None, False, {})

    async def main() -> None:
        async with console(
            clients=[scope.attach_across], size=(130, 40), find_signer=scope.signer, home=scope.home
        ) as here:
            entries = here.app.ctx.sent_ops.entries

            async def change(key: str, title: str) -> str:
                count = len(entries)
                await here.press(key)
                await here.shows(title)
                await here.press("enter")
                await here.until(
                    lambda: len(entries) > count and entries[-1].succeeded, "the spec is applied"
                )
                return await asyncio.to_thread(active_text, fleet)

            await here.press(":", "=checks", "enter")
            await here.shows(URL)
            assert await change("x", "Pause check shop") == f"{SPEC}enabled = false\n"
            await here.shows("1 disabled")
            assert await change("x", "Resume check shop") == SPEC
            assert "shop" not in await change("X", "Remove check shop")

    with patch.dict(os.environ, fleet.env):
        asyncio.run(main())


def test_preview_warns_of_doubtful_host_names_once(fleet: Fleet, spec_file: str) -> None:
    Path(spec_file).write_text(SPEC + '[[host]]\non = "node=ad"\ndisk_full = 97\n')
    assert "no host matches" in succeeds(fleet, "apply", spec_file)
    preview = succeeds(fleet, "checks", "add", "site", "http://add/", "--dry-run")
    assert "add is looked up in DNS" in preview and "no host matches" not in preview


def test_apply_counts_no_console(fleet: Fleet, spec_file: str) -> None:
    fleet.boot("laptop", kind="console")
    wait_until(lambda: len(fleet.qd_json("nodes", "--via", "add")) == 2, "the host sees the console")
    Path(spec_file).write_text(f"{SPEC}enabled = false\n")
    (result,) = fleet.qd_json("apply", spec_file, "--via", "add", "--yes")
    assert result["nodes"] == {"reached": ["add"], "missed": []}
