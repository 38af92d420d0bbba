"""Tests of the admin chain and its audit with real agents: equal on all nodes, verifiable by strangers, and complete
after deaths, network cuts and damage."""

import contextlib
import os
import random
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from agent.protocol.lists.failures import FAILURES
from agent.protocol.ops.message import NAMESPACE, build_op, new_ulid
from agent.system.home import Home
from discovery.errors import QuarterdeckError
from tests.fleet.harness import BIN, Agent, Fleet
from tests.fleet.namespaces import Host, lan
from tests.fleet.test_ops import stranger_key
from tests.needs import need, small_disk
from tests.raw_rpc import raw
from tests.waiting import wait_until
from tui.client.client import Client
from tui.keys.signers import find_signer

pytestmark = pytest.mark.fleet

YEAR_MS = 365 * 24 * 3600 * 1000
NO_TIMER = ("--suspicion-ms", "120000")
RECORDED = ("replicated", "local")
"""An op is answered `local` if no other node confirmed its record in time, as on a busy machine. The tests then wait until
the others have it."""
SPEC = b'[[daemon]]\nname = "job"\ncommand = ["/nowhere/job"]\non = "kind=compute"\nall = true\n'


def send_op(
    fleet: Fleet,
    at: Agent,
    verb: str,
    *,
    key: Path | None = None,
    ahead_ms: int = 0,
    content: bytes | None = None,
    deadline_ms: int | None = None,
    chains: list[str] | None = None,
    **fields: Any,
) -> dict[str, Any]:
    """Signs an op for this node and sends it over a direct connection. Returns the answer."""

    async def go(client: Client) -> Any:
        signer = await find_signer(Home.open(fleet.home), key)
        challenge = await client.challenge(client.id)
        now_ms = int(challenge["wall_ms"]) + ahead_ms
        message = build_op(
            verb,
            deadline_ms=deadline_ms,
            chains=chains,
            fields=fields,
            mesh=at.mesh,
            target=client.id,
            op_id=new_ulid(now_ms, os.urandom(10)),
            nonce=str(challenge["nonce"]),
            now_ms=now_ms,
        )
        signature = await signer.sign(message, NAMESPACE)
        letter = {"target": client.id, "message": message, "signature": signature}
        return await client.call(raw("op"), letter | ({"content": content} if content else {}), 10.0)

    return dict(fleet.ask(at, go))


def apply_spec_bytes(fleet: Fleet, at: Agent, spec: bytes, key: Path | None = None) -> dict[str, Any]:
    """Applies a spec like `qd apply`, based on the spec that is in force."""
    import hashlib

    return send_op(fleet, at, "apply", key=key, content=spec, sha256=hashlib.sha256(spec).hexdigest())


def audit_rows(fleet: Fleet, at: Agent) -> list[dict[str, Any]]:
    async def go(client: Client) -> Any:
        rows: list[Any] = []
        offset: int | None = 0
        while offset is not None:
            page = await client.ask(raw("audit"), {"offset": offset})
            rows += page["rows"]
            offset = page["next"]
        return rows

    return list(fleet.ask(at, go))


def audit_row(fleet: Fleet, at: Agent, op_id: str) -> dict[str, Any]:
    """Returns the audit row of an op in a node's view, or {} if there is none yet."""
    return next((row for row in audit_rows(fleet, at) if row["op_id"] == op_id), {})


def done_op_ids(fleet: Fleet, at: Agent) -> set[str]:
    return {row["op_id"] for row in audit_rows(fleet, at) if row["result"] == "done"}


def roster(fleet: Fleet, at: Agent) -> list[dict[str, Any]]:
    return list(fleet.ask(at, lambda client: client.ask(raw("operators"), {}))["operators"])


def grant_operator(fleet: Fleet, at: Agent, key: Path, role: str = "admin") -> dict[str, Any]:
    line = key.with_name(key.name + ".pub").read_text().strip()
    return send_op(fleet, at, "grant_operator", line=f'environment="QD_ROLE={role}" {line}')


def fingerprint(key: Path) -> str:
    need("ssh-keygen")
    done = subprocess.run(
        ["ssh-keygen", "-lf", str(key)], capture_output=True, text=True, check=True, timeout=60
    )
    return done.stdout.split()[1]


def chains_db(fleet: Fleet, agent: Agent) -> Path:
    return fleet.home / "state" / agent.mesh / agent.name / "chains.db"


@pytest.fixture(scope="module")
def trio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    """Returns a fleet with nodes a, b and c, for tests that don't change them."""
    with Fleet(tmp_path_factory.mktemp("trio") / "home") as fleet:
        fleet.init()
        fleet.boot("a", "b", "c", flags=NO_TIMER)
        yield fleet


def three(fleet: Fleet) -> tuple[Agent, Agent, Agent]:
    return fleet.agents["a"], fleet.agents["b"], fleet.agents["c"]


def test_op_is_in_the_audit_of_every_node_with_its_signature(trio: Fleet) -> None:
    answer = send_op(trio, trio.agents["b"], "cordon")
    assert answer["result"] == "done" and answer["recorded"] in RECORDED
    for agent in three(trio):
        row = wait_until(
            lambda agent=agent: (
                (r := audit_row(trio, agent, answer["op_id"])) and r["result"] == "done" and r
            ),
            f"the op in the audit of {agent.name}",
        )
        assert row["verified"] is True and (row["op"], row["target"], row["node"]) == ("cordon", "b", "b")
    assert send_op(trio, trio.agents["b"], "uncordon")["result"] == "done"


@pytest.mark.parametrize(
    ("who", "ahead_ms", "code"), [("stranger", 0, "unknown_key"), ("admin", YEAR_MS, "not_yet")]
)
def test_refusal_is_in_the_audit_of_every_node_with_its_reason(
    trio: Fleet, tmp_path: Path, who: str, ahead_ms: int, code: str
) -> None:
    key = stranger_key(tmp_path) if who == "stranger" else None
    answer = send_op(trio, trio.agents["c"], "drain", key=key, ahead_ms=ahead_ms)
    assert (answer["result"], answer["code"]) == ("refused", code)
    for agent in three(trio):
        row = wait_until(
            lambda agent=agent: audit_row(trio, agent, answer["op_id"]), f"the refusal at {agent.name}"
        )
        assert (row["result"], row["node"]) == ("refused", "c") and row["reason"].startswith(f"{code}: ")
    assert trio.rows("a")["c"]["state"] == "alive"


def test_export_is_verified_by_stock_ssh_keygen_and_an_altered_byte_is_not(
    trio: Fleet, tmp_path: Path, rng: random.Random
) -> None:
    for agent in three(trio):
        op_id = send_op(trio, agent, "uncordon")["op_id"]
        wait_until(lambda op_id=op_id: audit_row(trio, trio.agents["a"], op_id), "a has the op")
    place = tmp_path / "export"
    done = trio.qd("audit", "--via", "a", "--export", str(place))
    assert done.returncode == 0, done.stderr
    files = sorted(path for path in place.glob("*.json") if path.name != "audit.json")
    assert len(files) >= 3 and (place / "README").exists()

    def verify(path: Path, message: bytes) -> int:
        need("ssh-keygen")
        words = ["ssh-keygen", "-Y", "verify", "-f", str(place / "allowed_signers"), "-I", "operator"]
        words += ["-n", NAMESPACE, "-s", f"{path}.sig"]
        return subprocess.run(words, input=message, capture_output=True, timeout=60).returncode

    for path in files:
        message = path.read_bytes()
        assert verify(path, message) == 0, path
    at = rng.randrange(len(message))
    assert verify(path, message[:at] + bytes([message[at] ^ 1]) + message[at + 1 :]) != 0


@pytest.mark.main_path
def test_granted_operator_may_act_on_every_node_and_a_revoked_one_on_none(
    trio: Fleet, tmp_path: Path
) -> None:
    ops2 = stranger_key(tmp_path, "ops2")
    a, b, c = three(trio)
    assert apply_spec_bytes(trio, b, SPEC, ops2)["code"] == "unknown_key"
    assert grant_operator(trio, a, ops2)["result"] == "done"
    for agent in (b, c):
        wait_until(
            lambda agent=agent: fingerprint(ops2) in {r["fingerprint"] for r in roster(trio, agent)},
            f"ops2 in the roster of {agent.name}",
        )
        answer = apply_spec_bytes(trio, agent, SPEC.replace(b"job", agent.name.encode()), ops2)
        assert answer["result"] == "done" and answer["recorded"] in RECORDED, answer
    for agent in three(trio):
        wait_until(
            lambda agent=agent: (
                trio.ask(agent, lambda client: client.ask(raw("spec"), {}))["op_id"] == answer["op_id"]
            ),
            f"the spec in force at {agent.name}",
        )
    assert send_op(trio, a, "cordon", key=ops2)["result"] == "done"
    assert send_op(trio, a, "uncordon", key=ops2)["result"] == "done"
    assert send_op(trio, a, "revoke_operator", fingerprint=fingerprint(ops2), last=None)["result"] == "done"
    for agent in three(trio):
        wait_until(
            lambda agent=agent: [r for r in roster(trio, agent) if r["revoked"]],
            f"ops2 revoked at {agent.name}",
        )
        answer = apply_spec_bytes(trio, agent, SPEC, ops2)
        assert (answer["result"], answer["code"]) == ("refused", "revoked")
    done = trio.qd("cordon", "c", "--via", "b", "--operator-key", str(ops2))
    assert done.returncode == 4 and "revoked" in done.stderr
    assert apply_spec_bytes(trio, a, b"daemon = []\n")["result"] == "done"


def recent_loads(fleet: Fleet, via: Agent) -> list[dict[str, Any]]:
    """Returns the loads that the nodes recorded within the last minute."""
    now_ms = time.time_ns() // 1_000_000
    rows = fleet.ask(via, lambda client: client.past(now_ms - 60_000, now_ms, now_ms))["rows"]
    return [row for row in rows if row["samples"]]


def test_history_of_a_dead_node_is_read_from_a_holder(fleet: Fleet) -> None:
    a, b, c = fleet.boot("a", "b", "c")
    assert apply_spec_bytes(fleet, a, SPEC)["result"] == "done"
    own = wait_until(
        lambda: (f := fleet.node(c)["recent_failures"]) and f[0]["age_ms"] > 2_500 and f,
        "c failed to start what it is to run, and two ticks passed",
    )
    c_id = fleet.entry(c).id
    times = [
        {
            row["at_ms"]
            for row in fleet.ask(a, lambda client: client.fetch(FAILURES)).wire_form().rows
            if row["node"] == "c"
        }
        for _ in range(2)
    ]
    assert times[0] <= times[1], "a failure keeps its time"
    wait_until(lambda: len(recent_loads(fleet, a)) == 3, "each has recorded its load")
    at, wall_ms = c.signal(signal.SIGKILL), time.time_ns() // 1_000_000
    for witness in (a, b):
        witness.wait("node.changed", node="c", to="dead")
        page = fleet.ask(witness, lambda client: client.node(c_id))
        assert page["answered_by"] in ("a", "b")
        assert 0 <= page["age_ms"] <= (time.monotonic() - at) * 1000 + 5_000
        assert own[0]["reason"] in {failure["reason"] for failure in page["recent_failures"]}
        assert [daemon["name"] for daemon in page["daemons"]] == ["job"]
        rows = [
            row
            for row in fleet.ask(witness, lambda client: client.fetch(FAILURES)).wire_form().rows
            if row["node"] == "c"
        ]
        assert rows and {row["from_replica"] for row in rows} <= {"a", "b"}
        past = {row["node"]: row for row in recent_loads(fleet, witness)}
        assert past["c"]["from_replica"] in ("a", "b"), "the dead one's loads, from a copy of its chain"
        assert past["a"]["from_replica"] is past["b"]["from_replica"] is None
        assert all(0 < row["samples"][0][2] <= 1000 for row in past.values())
        assert past["c"]["samples"][0][0] <= wall_ms


def test_every_acknowledged_op_outlives_kills_at_random_moments(fleet: Fleet, rng: random.Random) -> None:
    a, b = fleet.boot("a", "b", flags=NO_TIMER)
    acknowledged: list[str] = []
    for _ in range(4):
        end = time.monotonic() + rng.uniform(0.3, 0.8)
        enough = len(acknowledged) + 2
        killed = False
        while not killed:
            if time.monotonic() > end and len(acknowledged) >= enough:
                os.kill(b.pid, signal.SIGKILL)
                killed = True
            with contextlib.suppress(QuarterdeckError, OSError):
                answer = send_op(fleet, b, rng.choice(["cordon", "uncordon"]))
                if answer["result"] == "done":
                    acknowledged.append(answer["op_id"])
        b.wait_exit()
        b.start()
        b.wait("node.ready")
    for agent in (b, a):
        wait_until(
            lambda agent=agent: (
                set(acknowledged) <= {row["op_id"] for row in audit_rows(fleet, agent) if row["verified"]}
            ),
            f"all {len(acknowledged)} ops in the audit of {agent.name}",
        )


def test_flipped_byte_of_a_stopped_node_is_named_and_fetched_again(fleet: Fleet) -> None:
    a, _, c = fleet.boot("a", "b", "c", flags=NO_TIMER)
    op_ids = [send_op(fleet, a, verb)["op_id"] for verb in ("cordon", "uncordon", "cordon", "uncordon")]
    wait_until(lambda: audit_row(fleet, c, op_ids[-1]), "all is at c")
    c.stop()
    path = chains_db(fleet, c)
    content = bytearray(path.read_bytes())
    for found in re.finditer(op_ids[1].encode(), bytes(content)):
        content[found.start()] ^= 1
    path.write_bytes(content)
    c.start()
    c.wait("node.ready")
    named = wait_until(
        lambda: [
            k for k in fleet.ask(c, lambda client: client.checks()) if k["what"] == "chains" and not k["ok"]
        ],
        "the damage is named",
    )
    assert "chain admin" in named[0]["text"] and "not the bytes that were written" in named[0]["text"]
    wait_until(lambda: audit_row(fleet, c, op_ids[1]).get("verified"), "what was damaged is there again")
    assert [row["op_id"] for row in audit_rows(fleet, c) if row["op_id"] in op_ids] == op_ids


@pytest.mark.parametrize("how", ["deleted", "truncated", "scribbled"])
def test_node_that_lost_its_chains_has_them_again_and_goes_on(fleet: Fleet, how: str) -> None:
    a, b = fleet.boot("a", "b", flags=NO_TIMER)
    before = [send_op(fleet, x, "uncordon")["op_id"] for x in (a, b, b)]
    # The result of an op is a second record, which b writes after its answer. Without a copy at a it would be lost.
    wait_until(lambda: set(before) <= done_op_ids(fleet, a), "a has all ops and their results")
    b.stop()
    path = chains_db(fleet, b)
    if how == "deleted":
        path.unlink()
    elif how == "truncated":
        os.truncate(path, path.stat().st_size // 2)
    else:
        path.write_bytes(random.Random(5).randbytes(path.stat().st_size))
    for extra in ("-wal", "-shm"):
        path.with_name(path.name + extra).unlink(missing_ok=True)
    b.start()
    b.wait("node.ready")
    b.wait("node.joined", node="a")

    def cordon_once_settled() -> dict[str, Any] | None:
        """Returns None while b refuses ops because a has not yet sent b's lost records."""
        answer = send_op(fleet, b, "cordon")
        return None if answer.get("code") == "unsettled" else answer

    answer = wait_until(cordon_once_settled, "b accepts ops")
    assert answer["result"] == "done", answer
    for agent in (a, b):
        wait_until(
            lambda agent=agent: {*before, answer["op_id"]} <= done_op_ids(fleet, agent),
            f"ops from before and after in the audit of {agent.name}",
        )


def test_node_with_other_initial_operators_is_named(fleet: Fleet, tmp_path: Path) -> None:
    a = fleet.agent("a", *NO_TIMER).start()
    with Fleet(tmp_path / "other") as other:
        shutil.copytree(fleet.home / "config", other.home / "config")
        genesis = Home.open(other.home).mesh_genesis_file("alpha")
        genesis.write_text(genesis.read_text() + stranger_key(tmp_path).with_suffix(".pub").read_text())
        b = other.agent("b", *NO_TIMER)
        b.argv += ["--join", fleet.addr(a)]
        b.start()
        for agent, theirs, home in ((a, "b", fleet), (b, "a", other)):
            assert theirs in agent.wait("roster.differs", other=theirs)["reason"]
            (check,) = [c for c in home.ask(agent, lambda client: client.checks()) if c["what"] == "chains"]
            assert check["ok"] is False and f"{theirs}: started with different operators" in check["text"]


def test_host_set_back_to_an_old_disk_takes_up_its_cordon_again(fleet: Fleet, tmp_path: Path) -> None:
    a, b = fleet.boot("a", "b", flags=NO_TIMER)
    state = fleet.home / "state" / "alpha" / "b"
    assert send_op(fleet, b, "uncordon")["recorded"] in RECORDED
    b.signal(signal.SIGTERM)
    b.wait_exit()
    shutil.copytree(state, tmp_path / "snapshot")
    b.start().wait("node.joined", node="a")
    assert wait_until(
        lambda: send_op(fleet, b, "cordon")["recorded"] == "replicated", "a has the record of it"
    )
    b.signal(signal.SIGKILL)
    b.wait_exit()
    shutil.rmtree(state)
    shutil.copytree(tmp_path / "snapshot", state)
    b.start()
    assert "cordon" in b.wait("node.taken_up")["reason"]
    wait_until(lambda: fleet.rows(a)["b"]["cordoned"], "everybody sees it")


def test_home_without_room_takes_only_ops_that_relieve_it_and_recovers(tmp_path: Path) -> None:
    disk = tmp_path / "home" / "state"
    with small_disk(disk, "24m"), Fleet(tmp_path / "home") as fleet:
        fleet.init()
        a, b = fleet.boot("a", "b", flags=NO_TIMER)
        assert send_op(fleet, a, "cordon")["recorded"] in RECORDED
        with (disk / "filler").open("wb", buffering=0) as filler, contextlib.suppress(OSError):
            while True:
                filler.write(b"\0" * 4096)
        answer = wait_until(
            lambda: (r := send_op(fleet, a, "uncordon"))["result"] == "refused" and r, "ops are refused"
        )
        assert answer["code"] == "journal_full" and "disk" in answer["reason"]
        wait_until(lambda: fleet.rows(b)["a"]["cordoned"], "b hears of the cordon")
        assert a.running and fleet.rows(b)["a"]["state"] == "alive" and fleet.rows(b)["a"]["cordoned"]
        relieved = send_op(fleet, a, "drain")
        assert relieved["result"] == "done" and relieved["recorded"] in RECORDED, relieved
        (disk / "filler").unlink()
        answer = wait_until(
            lambda: (r := send_op(fleet, a, "uncordon"))["result"] == "done" and r, "ops again"
        )
        wait_until(lambda: audit_row(fleet, b, answer["op_id"]), "b has it")


asked = Host.asked


def audit_and_operators(host: Host) -> tuple[list[tuple[Any, ...]], list[tuple[Any, ...]]]:
    """Returns the audit and the operators in the view of a host's only node, without the fields that may differ
    between nodes."""
    keys = ("at_ms", "op_id", "op", "target", "operator", "result", "reason", "verified", "position")
    rows = [row for row in asked(host, "audit") if row["position"]]
    members = [(row["fingerprint"], row["role"], bool(row["revoked"])) for row in asked(host, "operators")]
    return [tuple(str(row[key]) for key in keys) for row in rows], sorted(map(str, members))


def test_two_sides_of_a_cut_agree_after_it_and_what_a_revoked_operator_did_meanwhile_is_void(
    tmp_path: Path,
) -> None:
    with lan(tmp_path) as net:
        one, two = net.host(), net.host()
        ops2 = stranger_key(tmp_path, "ops2")
        a = one.agent("a", *NO_TIMER).start()
        a.wait("node.ready")
        b = two.agent("b", *NO_TIMER, join=one).start()
        b.wait("node.joined", node="a")
        words = ("operators", "grant", f"{ops2}.pub", "--role", "admin")
        (granted,) = asked(one, *words)
        assert granted["result"] == "done" and granted["recorded"] in RECORDED
        wait_until(lambda: "ops2" in str(asked(two, "operators")), "the other host knows ops2")
        (before,) = asked(two, "cordon", "b", "--operator-key", str(ops2))
        assert before["result"] == "done", before
        # A revocation voids every op of that operator that the revoking node has not received.
        wait_until(lambda: before["op_id"] in str(audit_and_operators(one)), "a has the cordon by ops2")
        two.cut()
        (revoked,) = asked(one, "operators", "revoke", "ops2")
        assert (revoked["result"], revoked["recorded"]) == ("done", "local")
        spec = tmp_path / "spec.toml"
        spec.write_bytes(SPEC)
        (lost,) = asked(one, "apply", str(spec))
        (won,) = asked(two, "apply", str(spec))
        (void,) = asked(two, "apply", str(spec), "--operator-key", str(ops2))
        (ours,) = asked(two, "uncordon", "b")
        (theirs,) = asked(one, "cordon", "a")
        assert {answer["recorded"] for answer in (void, ours, theirs)} == {"local"}
        two.mend()
        wait_until(
            lambda: (
                (s := audit_and_operators(one)) == audit_and_operators(two)
                and any(void["op_id"] in row for row in s[0])
            ),
            "both see the same",
        )
        rows = {row["op_id"]: row for row in asked(two, "audit")}
        assert rows[void["op_id"]]["result"] == "void" and "revoked" in rows[void["op_id"]]["reason"]
        assert {rows[answer["op_id"]]["result"] for answer in (before, ours, theirs)} == {"done"}
        assert rows[lost["op_id"]]["result"] == "superseded" and won["op_id"] in rows[lost["op_id"]]["reason"]
        assert asked(two, "apply", "--show")["op_id"] == won["op_id"]
        a.wait("spec.superseded", op_id=lost["op_id"])


def artifact_row(fleet: Fleet, via: Agent, name: str = "blob") -> dict[str, Any]:
    """Returns the artifact's row of `qd chains`, or {} if there is none."""
    rows = fleet.ask(via, lambda client: client.ask(raw("chains"), {}))["rows"]
    return next((row for row in rows if row["name"] == name and row["kind"] == "artifact"), {})


def put_blob(
    fleet: Fleet, folder: Path, via: Agent, *, key: Path | None = None
) -> subprocess.CompletedProcess[str]:
    """Puts 1.5 MiB as `blob` with two replicas."""
    (folder / "blob").write_bytes(random.Random(5).randbytes(3 << 19))
    words = ["put", str(folder / "blob"), "--replicas", "2", "--via", via.name]
    return fleet.qd(*words, *(["--operator-key", str(key)] if key else []))


def test_artifact_is_copied_moves_off_a_drained_holder_and_its_put_is_in_every_audit(
    fleet: Fleet, tmp_path: Path
) -> None:
    nodes = fleet.boot("a", "b", "c", flags=NO_TIMER)
    refused = put_blob(fleet, tmp_path, nodes[0], key=stranger_key(tmp_path))
    assert refused.returncode == 4 and "has no role here" in refused.stderr, refused.stderr
    assert put_blob(fleet, tmp_path, nodes[0]).returncode == 0
    row = wait_until(lambda: (r := artifact_row(fleet, nodes[0])).get("held") == 2 and r, "two copies")
    assert 0 < row["stabilising_ms"] <= 60_000, (
        "who pulled a copy keeps it for a minute, and says so elsewhere"
    )
    drained = nodes[0]  # a node that pulled its copy gives it up only a minute later
    stays = next(agent for agent in nodes[1:] if agent.name in row["holders"])
    spare = next(agent for agent in nodes if agent.name not in row["holders"])
    assert send_op(fleet, drained, "drain")["result"] in ("done", "accepted")
    wait_until(
        lambda: set(artifact_row(fleet, stays).get("holders", ())) == {stays.name, spare.name},
        "the copy of the drained holder moved to the third node",
    )
    (tmp_path / "got").touch(mode=0o640)
    done = fleet.qd("get", "blob", "--via", drained.name, "-o", str(tmp_path / "got"))
    assert (tmp_path / "got").stat().st_mode & 0o777 == 0o640
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "got").read_bytes() == (tmp_path / "blob").read_bytes()
    both = [("refused", None, "a"), ("done", True, "a")]
    for agent in nodes:
        wait_until(
            lambda agent=agent: (
                [
                    (row["result"], row["verified"], row["node"])
                    for row in audit_rows(fleet, agent)
                    if row["op"] == "put"
                ]
                == both
            ),
            f"both puts in the audit of {agent.name}",
        )


@pytest.mark.main_path
def test_artifact_comes_from_standard_input_and_goes_to_standard_output(fleet: Fleet) -> None:
    fleet.agent("a", *NO_TIMER).start().wait("node.ready")

    def piped(*words: str, data: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        argv = [str(BIN / "qd"), *words, "--home", str(fleet.home)]
        return subprocess.run(argv, input=data, capture_output=True, env=fleet.env, timeout=60, check=False)

    assert piped("put", "-", "--name", "blob", data=b"\x00\xffsome bytes").returncode == 0
    got = piped("get", "blob", "--output", "-")
    assert (got.returncode, got.stdout) == (0, b"\x00\xffsome bytes") and b"verified" in got.stderr
    assert b"--name" in piped("put", "-", data=b"x").stderr


def test_stored_file_is_announced_again_after_a_restart(fleet: Fleet, tmp_path: Path) -> None:
    _, holder = fleet.boot("a", "b")
    (tmp_path / "model").write_bytes(b"weights")
    assert fleet.qd("put", str(tmp_path / "model"), "--replicas", "1", "--via", "b").returncode == 0
    holder.stop()
    holder.start().wait("node.ready")

    def holders() -> list[list[str]]:
        return [row["holders"] for row in fleet.qd_json("chains", "--via", "a") if row["name"] == "model"]

    wait_until(lambda: holders() == [["b"]], "the other node knows that b has it", 30)
