"""A host that loses the right `secrets`, and keys in the URLs of checks, with real agents."""

import base64
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.protocol.ops.access_args import Admitted
from agent.secrets.envelope import unseal
from agent.system.home import Home, make_identity, read_identity
from tests.fleet.harness import BIN, Fleet
from tests.fleet.web_site import WebSite
from tests.waiting import wait_until
from tui.client.client import Client
from tui.keys.signers import find_signer
from tui.ops.access_change import require_done
from tui.ops.admit_nodes import admit_fields
from tui.ops.sender import OpSender

pytestmark = pytest.mark.fleet

SPEC = """
[[daemon]]
name = "shop"
command = ["sh", "-c", "while sleep 1; do echo open; done"]
all = true
secrets = { DB = "db" }

[[daemon]]
name = "cache"
command = ["sleep", "1000"]
on = "node=rented"
secrets = { KEY = "cache" }

[[check]]
name = "backup"
heartbeat = "1d"
token = "ping"
"""


def ok(fleet: Fleet, *words: str, value: str = "") -> str:
    argv = [str(BIN / "qd"), *words, "--home", str(fleet.home)]
    done = subprocess.run(argv, input=value, env=fleet.env, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, (words, done.stdout, done.stderr)
    return done.stdout + done.stderr


def folder_of(fleet: Fleet, node: str) -> Path:
    return fleet.home / "state" / "alpha" / node


def values_on(fleet: Fleet, node: str) -> set[str]:
    key = read_identity(folder_of(fleet, node) / "identity_ed25519", "node key")
    try:
        return {
            unseal(path.read_bytes(), key).decode() for path in folder_of(fleet, node).glob("secrets/[!.]*")
        }
    except FileNotFoundError:  # the agent has just deleted a value
        return values_on(fleet, node)


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    """The hosts `web` and `rented`. The latter held everything, and has just lost the right."""
    with Fleet(tmp_path_factory.mktemp("home")) as fleet:
        fleet.init()
        web, rented = fleet.boot("web", "rented")
        for name in ("db", "cache", "ping"):
            ok(fleet, "secrets", "set", name, value=f"value-of-{name}")
        (fleet.home / "spec.toml").write_text(SPEC)
        ok(fleet, "apply", str(fleet.home / "spec.toml"), "--yes")
        rented.wait("daemon.started", daemon="shop")
        wait_until(lambda: any(folder_of(fleet, "rented").rglob("log,shop")), "a copy of web's log")

        async def admit(client: Client) -> None:
            (fields,) = admit_fields([Admitted(base64.b64decode(fleet.entry(rented).pub), "rented", False)])
            sender = OpSender(client, await find_signer(Home.open(fleet.home), None))
            require_done(await sender.act("admit", client.id, fields, 60), "admit")

        fleet.ask(web, admit)
        yield fleet


def test_host_keeps_only_what_names_it_and_no_copies(mesh: Fleet) -> None:
    wait_until(lambda: values_on(mesh, "rented") == {"value-of-cache", "value-of-ping"}, "db is deleted")
    wait_until(lambda: not (folder_of(mesh, "rented") / "last_copies").exists(), "the copies are deleted")

    def running() -> set[tuple[str, str]]:
        return {(row["name"], row["node"]) for row in mesh.qd_json("daemons") if row["state"] == "running"}

    wait_until(lambda: running() == {("shop", "web"), ("cache", "rented")}, "shop has left rented")
    assert all(row["node"] for row in mesh.qd_json("daemons", "--all"))
    preview = ok(mesh, "apply", str(mesh.home / "spec.toml"), "--dry-run")
    assert "daemon shop: skips hosts that may not hold its secrets: rented" in preview

    ok(mesh, "secrets", "set", "db", "--via", "rented", value="second-db")
    ok(mesh, "secrets", "set", "cache", "--via", "rented", value="second-cache")
    wait_until(
        lambda: values_on(mesh, "rented") == {"second-cache", "value-of-ping"}, "the new value of cache"
    )
    assert "second-db" in values_on(mesh, "web")
    assert not (folder_of(mesh, "rented") / "last_copies").exists()


def test_key_in_a_url_is_stored_as_a_secret_and_hidden_from_observers(mesh: Fleet, tmp_path: Path) -> None:
    with WebSite() as site:
        url = f"{site.url}/health?apikey=Ab%2B7391+xy&full=1"
        assert "7391" not in ok(mesh, "checks", "add", "api", url, "--dry-run")
        assert "api-apikey" not in ok(mesh, "secrets")
        assert "7391" not in ok(mesh, "checks", "add", "api", url, "--on", "all", "--every", "5s", "--yes")
        wait_until(lambda: site.requests["/health?full=1&apikey=Ab%2B7391+xy"], "a probe with the key")
        results = wait_until(lambda: mesh.qd_json("check", "api")["results"], "a result")
        assert [each["node"] for each in results] == ["web"]
    assert "Ab%2B7391+xy" in values_on(mesh, "web") - values_on(mesh, "rented")
    text = ok(mesh, "apply", "--show")
    assert "7391" not in text

    spec = tmp_path / "spec.toml"
    by_hand = f'\n[[check]]\nname = "old"\nurl = "{site.url}/old?apikey=Typed-7391"\n'
    spec.write_text(mesh.qd_json("apply", "--show")["text"] + by_hand)
    ok(mesh, "apply", str(spec), "--yes")
    assert "Typed-7391" in ok(mesh, "apply", "--show")
    key = tmp_path / "key"
    make_identity(key, "eye")
    ok(mesh, "operators", "grant", f"{key}.pub", "--role", "observe", "--via", "web")
    login = ("--via", mesh.addr(mesh.agents["web"]), "--operator-key", str(key))
    spec_id = mesh.qd_json("specs")[0]["id"]
    for words in (("apply", "--show"), ("specs", "show", spec_id), ("search", "old?apikey"), ("checks",)):
        done = mesh.qd(*words, *login, "--json", home=tmp_path / "home")
        shown = json.dumps(json.loads(done.stdout), ensure_ascii=False)
        assert "apikey=•••" in shown and "7391" not in shown, (words, done)
