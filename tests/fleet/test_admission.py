"""Tests of joining by invitation, operators with certificates, and the rotation of a mesh key while views are
watched."""

import json
import os
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from agent.mesh.admission.access_file import AccessFile
from agent.mesh.admission.invitation_token import decode_token, encode_token
from agent.mesh.admission.keyring import KeyFile
from agent.system.home import Home
from discovery.identity import Identity
from discovery.seal import Keyring, Sealer
from tests.fleet.harness import BIN, Agent, Fleet
from tests.fleet.machines import wait_for_members
from tests.needs import need
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

NO_TIMER = ("--suspicion-ms", "120000")


@pytest.fixture
def other(tmp_path: Path) -> Iterator[Fleet]:
    """Returns a second, empty home, like that of another host."""
    with Fleet(tmp_path / "other") as other:
        yield other


def invite_token(fleet: Fleet, *flags: str) -> str:
    return str(fleet.qd_json("invite", "--via", "a", *flags)["token"])


def assert_refused(done: subprocess.CompletedProcess[str], status: int, *words: str) -> None:
    assert done.returncode == status, (done.stdout, done.stderr)
    lines = done.stderr.strip().splitlines()
    assert lines[-1].startswith("qd: ") and not done.stdout
    for word in words:
        assert word in lines[-1], lines[-1]


def key_file(home: Path) -> KeyFile:
    return KeyFile(Home.open(home).mesh_key_file("alpha"), "alpha")


def key_generation(home: Path) -> int:
    return key_file(home).read(0).ring.generation


@pytest.mark.main_path
def test_invited_host_joins_and_its_node_finds_the_mesh(fleet: Fleet, other: Fleet) -> None:
    a, b = fleet.boot("a", "b", flags=NO_TIMER)
    given = fleet.qd_json("invite", "--via", "a")
    assert given["mesh"] == "alpha" and given["node"] == "a" and given["ttl_ms"] == 600_000
    assert given["addrs"] == [fleet.addr(a)] and len(given["token"].split()) == 1
    joined = other.qd_json("join", given["token"])
    assert joined["created"] is True and joined["operators"] == {"added": 0, "had": 0}
    assert joined["by"] == "a" and fleet.addr(a) in joined["seeds"]
    c = other.agent("c", *NO_TIMER).start()
    fleet.converged([a, b, c])
    assert set(other.rows(c)) == {"a", "b", "c"}
    assert a.wait("admission.invited")["op_id"] == given["op_id"]
    assert a.wait("admission.joined")["key"] == a.of("admission.invited")[0]["key"]
    again = other.qd("join", given["token"])
    assert again.returncode == 0 and "nothing changed" in again.stdout
    third = fleet.qd("join", given["token"], home=other.home.with_name("third"))
    assert_refused(third, 1, "invitation_used", "127.0.0.1", "qd invite")
    assert a.wait("admission.refused")["reason"] == "invitation_used"
    killed = other.qd_json("kill", "a", "--via", "c")
    assert killed[0]["result"] == "refused", "the newcomer's operator commands its own host alone"
    killed = fleet.qd_json("kill", "c", "--via", "a")
    assert killed[0]["result"] == "done", "the mesh's first operator commands the new host"
    assert c.wait_exit() == 0


def test_two_joins_with_one_token_admit_only_one(fleet: Fleet, tmp_path: Path) -> None:
    fleet.boot("a")
    token = invite_token(fleet)
    homes = [tmp_path / "left", tmp_path / "right"]
    racing = [
        subprocess.Popen(
            [str(BIN / "qd"), "join", "-", "--home", str(home)],
            stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, env=fleet.env, text=True,
        )
        for home in homes
    ]  # fmt: skip
    reported = [process.communicate(token + "\n", timeout=60)[1] for process in racing]
    assert sorted(process.returncode for process in racing) == [0, 1], reported
    assert "invitation_used" in reported[0] + reported[1]
    assert sorted(Home.open(home).meshes() for home in homes) == [[], ["alpha"]]


def test_invitation_outlives_an_update_of_its_agent(fleet: Fleet, other: Fleet) -> None:
    (a,) = fleet.boot("a")
    token = invite_token(fleet)
    assert fleet.qd("update", "a").returncode == 0
    wait_until(lambda: a.trail[-2:] == ["joining", "alive"], f"a is back: {a.trail}")
    assert other.qd("join", token).returncode == 0


def test_expired_unknown_or_mistyped_invitation_is_refused_in_one_line(fleet: Fleet, other: Fleet) -> None:
    (a,) = fleet.boot("a")
    given = fleet.qd_json("invite", "--via", "a", "--ttl", "1s")
    token = str(given["token"])
    unknown = encode_token(msgspec.structs.replace(decode_token(token), secret=bytes(16)))
    stranger = msgspec.structs.replace(decode_token(token), host_pub=Identity.generate().pub)
    assert_refused(other.qd("join", token[:-3]), 2, "mistyped")
    assert_refused(other.qd("join", unknown), 1, "invitation_unknown", "qd invite")
    assert a.wait("admission.refused")["reason"] == "invitation_unknown"
    assert_refused(other.qd("join", encode_token(stranger)), 1, "a different host key", "nothing was sent")
    wait_until(lambda: time.time() * 1000 > given["expires_at_ms"] + 100, "the invitation is over")
    assert_refused(other.qd("join", token), 1, "invitation_expired", "expired")
    assert a.wait("admission.refused", reason="invitation_expired")
    assert not list(other.home.rglob("mesh.key"))
    a.stop()
    assert_refused(other.qd("join", token), 3, "token: ")


def test_home_that_has_another_mesh_of_that_name_is_refused_and_the_token_stays_good(
    fleet: Fleet, other: Fleet, tmp_path: Path
) -> None:
    fleet.boot("a")
    token = invite_token(fleet)
    other.init()
    before = key_file(other.home).path.read_bytes()
    assert_refused(other.qd("join", token), 1, "another mesh of that name", "--home")
    assert key_file(other.home).path.read_bytes() == before
    assert other.qd("join", token, home=tmp_path / "third").returncode == 0


def test_operator_below_admin_may_neither_invite_nor_rotate(fleet: Fleet, tmp_path: Path) -> None:
    (a,) = fleet.boot("a")
    key = tmp_path / "key"
    keygen("-q", "-t", "ed25519", "-N", "", "-f", str(key))
    add_operator(fleet, f'environment="QD_ROLE=operate" {key.with_suffix(".pub").read_text()}')
    outside = ("--via", fleet.addr(a), "--operator-key", str(key))
    assert_refused(fleet.qd("invite", *outside, home=tmp_path / "elsewhere"), 4, "admin")
    assert_refused(fleet.qd("rotate-key", "--operator-key", str(key)), 4, "admin")
    assert key_generation(fleet.home) == 0
    add_operator(fleet, f'environment="QD_ROLE=admin" {key.with_suffix(".pub").read_text()}', alone=True)
    assert_refused(fleet.qd("invite", *outside, home=tmp_path / "elsewhere"), 4, "qd operators grant")
    fleet.qd_json("operators", "grant", str(key.with_suffix(".pub")), "--role", "admin")
    assert decode_token(fleet.qd("invite", *outside, home=tmp_path / "elsewhere").stdout).mesh == "alpha"


def test_invited_host_without_secrets_takes_the_name_of_a_dead_host(fleet: Fleet, other: Fleet) -> None:
    a, b = fleet.boot("a", "b", flags=NO_TIMER)
    b.stop()
    other.qd_json("join", invite_token(fleet, "--no-secrets"))
    new = other.agent("b", *NO_TIMER).start()
    fleet.converged([a, new])
    members = AccessFile(Home.open(other.home), "alpha").read().state.members
    assert not members[other.entry(new).id].secrets


def test_second_agent_and_rekeyed_agent_wait_until_they_are_admitted(fleet: Fleet, other: Fleet) -> None:
    (a,) = fleet.boot("a", flags=NO_TIMER)
    other.qd_json("join", invite_token(fleet, "--no-secrets"))
    b = other.agent("b", *NO_TIMER).start()
    fleet.converged([a, b])
    b.stop()
    assert "qd admit" in other.qd("rekey", "b").stderr
    b.start()
    c = other.agent("c", *NO_TIMER).start()

    def waiting() -> dict[str, str]:
        return {row["name"]: row["state"] for row in fleet.qd_json("admit")}

    wait_until(lambda: waiting() == {"b": "waiting", "c": "waiting"}, lambda: f"both wait: {waiting()}")
    assert_refused(fleet.qd("admit", "d"), 2, "no such node")
    assert "without secrets" in fleet.qd("admit", "b").stdout
    assert "with all secrets" in fleet.qd("admit", "c").stdout
    wait_for_members(a, b, c)
    assert waiting() == {}


# --- operators by certificate


def keygen(*words: str) -> None:
    need("ssh-keygen")
    subprocess.run(["ssh-keygen", *words], check=True, capture_output=True)


def add_operator(fleet: Fleet, line: str, *, alone: bool = False) -> None:
    path = fleet.home / "config" / "authorized_operators"
    path.write_text(line if alone else path.read_text() + line)


def test_operator_by_certificate_acts_until_it_expires(fleet: Fleet, tmp_path: Path) -> None:
    def authority(name: str, options: str) -> Path:
        ca = tmp_path / name
        keygen("-q", "-t", "ed25519", "-N", "", "-C", name, "-f", str(ca))
        public = ca.with_suffix(".pub").read_text()
        add_operator(fleet, f'cert-authority,{options}environment="QD_ROLE=operate" {public}')
        return ca

    def certified(ca: Path, name: str, validity: str) -> Path:
        key = tmp_path / name
        keygen("-q", "-t", "ed25519", "-N", "", "-C", name, "-f", str(key))
        keygen("-q", "-s", str(ca), "-I", f"{name}-cert", "-n", "op", "-V", validity, f"{key}.pub")
        return key

    good, over = authority("ca", ""), authority("old-ca", 'expiry-time="20210101",')
    late = certified(good, "late", "20200101:20210101")
    orphan = certified(over, "orphan", "always:forever")
    valid = certified(good, "valid", "always:forever")
    _, b = fleet.boot("a", "b", flags=NO_TIMER)
    for key in (late, orphan):
        done = fleet.qd("kill", "b", "--via", "a", "--operator-key", str(key), "--json")
        (answer,) = json.loads(done.stdout)
        assert (answer["result"], answer["code"], done.returncode) == ("refused", "key_expired", 4)
    assert b.running
    (answer,) = fleet.qd_json("kill", "b", "--via", "a", "--operator-key", str(valid))
    assert answer["result"] == "done" and b.wait_exit() == 0
    assert b.wait("control.received", result="done")["by"] == "valid-cert"


# --- rotation


class RowsWatch:
    """Records the rows of one node's view in a file, from now on."""

    def __init__(self, fleet: Fleet, agent: Agent, path: Path) -> None:
        self.path = path
        argv = [str(BIN / "qd"), "nodes", "--watch", "--json", "--home", str(fleet.home), "--via", agent.name]
        self.process = subprocess.Popen(
            argv, stdin=subprocess.DEVNULL, stdout=path.open("wb"), stderr=subprocess.DEVNULL, env=fleet.env
        )
        wait_until(lambda: path.stat().st_size, "the first rows")

    def rows(self) -> list[dict[str, Any]]:
        whole = self.path.read_text().rpartition("\n")[0]
        return [json.loads(line) for line in whole.splitlines()]

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait(60)


def packet_sealed_by(home_key: bytes, name: str) -> bytes:
    """Returns a packet from a sender that has only this mesh key."""
    stranger = Identity.generate()
    return Sealer(
        Keyring([home_key]), "mesh/alpha", stranger.id, time.time_ns() // 10**6, os.urandom(8)
    ).seal(name.encode())


def refuses_key(fleet: Fleet, agent: Agent, key: bytes) -> bool:
    """Sends the agent a packet under this mesh key, and returns True if it counts one more with a wrong key."""

    def refused() -> int:
        counters = fleet.qd_json("node", agent.name, "--via", agent.name)["counters"]
        return int(counters.get("unknown_key", 0) + counters.get("forged", 0))

    before = refused()
    host, _, port = fleet.addr(agent).rpartition(":")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.sendto(packet_sealed_by(key, "late"), (host, int(port)))
    return refused() > before


def test_two_key_rotations_make_no_member_suspect(fleet: Fleet, tmp_path: Path) -> None:
    a, b = fleet.boot("a", "b")
    with Fleet(tmp_path / "second") as second, Fleet(tmp_path / "third") as third:
        for host in (second, third):
            assert host.qd("join", invite_token(fleet)).returncode == 0
        c, d = second.agent("c").start(), third.agent("d").start()
        fleet.converged([a, b, c, d])
        d.stop()
        for one in (a, b, c):
            one.wait("node.evicted", node="d")
        first = key_file(fleet.home).read(0).ring.primary
        views = [
            RowsWatch(f, one, tmp_path / f"{one.name}.rows")
            for f, one in ((fleet, a), (fleet, b), (second, c))
        ]
        try:
            reported = fleet.qd("rotate-key", "--mesh", "alpha", "--via", "a", "--retire", "60s")
            assert reported.returncode == 0 and "generation 2; 3 nodes use it" in reported.stdout, reported
            for one in (a, b, c):
                one.wait("keys.rotated", stage="switched")
                stages = [e["stage"] for e in one.of("keys.rotated")]
                assert stages == ["spreading", "switched"], one.name
            assert a.of("keys.rotated")[0]["op_id"] == a.of("control.received")[0]["op_id"]
            assert key_generation(fleet.home) == key_generation(second.home) == 2
            assert key_generation(third.home) == 0

            d.start()
            fleet.converged([d])
            d.wait("keys.rotated", stage="switched", source="member")
            assert key_generation(third.home) == 2
            fleet.converged([a, b, c, d])
            wait_until(lambda: len(third.rows(d)) == 4, "d sees everybody")
            second_key = key_file(fleet.home).read(0).ring.primary
            assert second_key not in (first, b"")

            (answer,) = fleet.qd_json("rotate-key", "--via", "b", "--retire", "2s")
            assert answer["result"] == "accepted" and answer["keys"]["generation"] == 4
            assert answer["keys"]["waiting_for"] == answer["keys"]["away"] == []
            for one in (a, b, c, d):
                one.wait("keys.rotated", stage="retired", generation=4)
            # Each old key has its own event, and the first key's comes earlier by the time that the third took to spread.
            wait_until(lambda: refuses_key(fleet, a, second_key), "the second key is refused")
            assert refuses_key(fleet, a, first), "the minute of the first key is over, too"
        finally:
            for view in views:
                view.stop()
        for view in views:
            rows = view.rows()
            assert {r["name"] for r in rows} == {"a", "b", "c", "d"}
            doubted = [
                (r["name"], r["state"]) for r in rows if r["suspect"] or r["state"] in ("dead", "leaving")
            ]
            assert not doubted
        for one in (a, b, c, d):
            assert not one.of("node.changed", to="dead")
            assert {e["node"] for e in one.of("node.evicted")} <= {"d"}


def test_rotation_goes_on_when_its_driver_is_killed(fleet: Fleet) -> None:
    a, b, c = fleet.boot("a", "b", "c")
    c.signal(19)  # SIGSTOP: a member for some more seconds, but silent, so no node can switch to the new key
    done = fleet.qd("rotate-key", "--via", "a", "--timeout", "3s")
    assert done.returncode == 5 and "the new key has not reached" in done.stderr
    assert key_generation(fleet.home) == 1
    a.signal(9)
    c.signal(18)
    for one in (b, c):
        one.wait("keys.rotated", 40.0, stage="switched")
    assert key_generation(fleet.home) == 2
    wait_until(
        lambda: {r for r, row in fleet.rows(b).items() if row["state"] == "alive"} == {"b", "c"},
        "b sees only b and c alive",
    )
