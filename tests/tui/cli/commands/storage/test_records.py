"""Tests of `qd append` and `qd tail` against a fake agent: the signed bytes, the node that gets them, and the output
for people and scripts."""

import hashlib
import io
import json
import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.protocol.ops.message import decode_op
from agent.protocol.ops.op_args import APPEND_MAX_BYTES, Append
from agent.system.home import Home
from discovery import sshsig
from discovery.errors import Refused
from tests.tui.cli.run_qd import RESULT_KEYS, Qd, one_line
from tests.tui.fake_agent import CannedAgent, home_with_meshes, row

B1 = "b1" * 8
RECORD = {
    "at_ms": 1_750_000_000_000,
    "node": "alpha.broker.b1",
    "op_id": "0" * 26,
    "by": "ops1",
    "verified": True,
}


class ChainHolder(CannedAgent):
    """A fake agent that holds the chain `log`."""

    def __init__(self, home: Home) -> None:
        super().__init__(home, "alpha.gateway.aaaaaa")
        self.rows.append(row("alpha.broker.b1", B1))
        self.appended: list[tuple[str, bytes]] = []
        self.answers: list[dict[str, Any]] = []
        self.records: list[dict[str, Any]] = []
        self.asked: list[dict[str, Any]] = []
        self.more_methods = {"holders": self._holders, "tail": self._tail, "op": self._append}

    async def _holders(self, link: Any, params) -> Any:
        if params["chain"] != "log":
            raise Refused(
                "not_held", f"chain {params['chain']}: no running node has it; name it in a [[chain]]"
            )
        return {"holders": [{"id": self.id, "name": self.name}, {"id": B1, "name": "alpha.broker.b1"}]}

    async def _append(self, link: Any, params) -> Any:
        sshsig.verify(params["message"], params["signature"], "quarterdeck-op")
        op = decode_op(params["message"])
        assert isinstance(op.args, Append) and op.message.target == params["target"]
        assert op.args.sha256 == hashlib.sha256(params["content"]).hexdigest()
        self.appended.append((params["target"], params["content"]))
        reported = self.answers.pop(0) if self.answers else {"result": "done", "recorded": "replicated"}
        return {"op_id": op.op_id, "route": "local", "state": "alive", **reported}

    async def _tail(self, link: Any, params) -> AsyncIterator[Any]:
        self.asked.append(params)
        if params["chain"] != "log":
            raise Refused(
                "not_held", f"chain {params['chain']}: no running node has it; name it in a [[chain]]"
            )
        for record in self.records[-params["limit"] :] if params["limit"] else []:
            yield record


@pytest.fixture(autouse=True)
def no_settings_of_ours(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in [n for n in os.environ if n.startswith("QD_") or n == "SSH_AUTH_SOCK"]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path / "person"))


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return home_with_meshes(tmp_path / "home")


@pytest.fixture
def holder(home: Home) -> Iterator[ChainHolder]:
    with ChainHolder(home) as running:
        yield running


@pytest.fixture
def qd(home: Home, capfd: pytest.CaptureFixture[str]) -> Qd:
    return Qd(home, capfd)


def test_append_signs_the_content_of_a_file_and_hands_it_to_the_first_holder(
    holder: ChainHolder, qd: Qd, tmp_path: Path
) -> None:
    (tmp_path / "record").write_bytes(b"\x00whatever\n")
    assert qd("append", "log", str(tmp_path / "record")) == 0
    assert holder.appended == [(holder.id, b"\x00whatever\n")]
    assert qd.out.startswith("append log: done at alpha.gateway.aaaaaa, replicated, ") and qd.err == ""
    [reported] = qd.json("append", "log", str(tmp_path / "record"))
    assert reported.keys() >= {*RESULT_KEYS, "chain", "recorded", "code"}
    assert (reported["op"], reported["chain"], reported["result"]) == ("append", "log", "done")
    assert (reported["id"], reported["mesh"]) == (holder.id, "alpha")


def test_append_reads_standard_input_and_says_when_only_one_has_it(
    holder: ChainHolder, qd: Qd, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdin", SimpleNamespace(buffer=io.BytesIO(b"piped")))
    holder.answers = [{"result": "done", "recorded": "local"}]
    assert qd("append", "log") == 0
    assert holder.appended == [(holder.id, b"piped")]
    assert "so far only alpha.gateway.aaaaaa has the record" in qd.err


def test_append_goes_on_to_the_next_holder_only_where_nothing_was_written(
    holder: ChainHolder, qd: Qd, tmp_path: Path
) -> None:
    (tmp_path / "record").write_bytes(b"x")
    holder.answers = [{"result": "refused", "code": "not_held", "reason": "given up meanwhile"}]
    assert qd("append", "log", str(tmp_path / "record")) == 0
    assert [target for target, _ in holder.appended] == [holder.id, B1] and "alpha.broker.b1" in qd.out
    holder.answers = [{"result": "refused", "code": "role", "reason": "append needs role operate"}]
    assert qd("append", "log", str(tmp_path / "record")) == 4
    assert "append log: append needs role operate (role)" in one_line(qd.err)
    holder.answers = [{"result": "what"}]
    assert qd("append", "log", str(tmp_path / "record")) == 3
    assert "outcome unknown" in one_line(qd.err)
    assert len(holder.appended) == 4


def test_impossible_append_is_one_line_and_sends_nothing(holder: ChainHolder, qd: Qd, tmp_path: Path) -> None:
    large = tmp_path / "large"
    large.write_bytes(bytes(APPEND_MAX_BYTES + 1))
    for words, printed in (
        (["log", str(large)], f"larger than {APPEND_MAX_BYTES} bytes"),
        (["log", str(tmp_path / "none")], "specify a readable file"),
        (["admin", str(large)], "not the name of a chain"),
    ):
        assert qd("append", *words) == 2
        assert printed in one_line(qd.err)
    (tmp_path / "record").write_bytes(b"x")
    assert qd("append", "other", str(tmp_path / "record")) != 0
    assert "name it in a [[chain]]" in one_line(qd.err)
    assert holder.appended == []


def test_tail_shows_who_wrote_what_and_nothing_that_could_harm_a_terminal(
    holder: ChainHolder, qd: Qd
) -> None:
    holder.records = [
        RECORD | {"text": "one\n\ttwo\x1b[31m\n"},
        RECORD | {"by": None, "verified": False, "base64": "AAE="},
    ]
    assert qd("tail", "log") == 0
    first, second, third = qd.out.splitlines()
    assert first.endswith("  alpha.broker.b1  ops1  one") and second.strip() == "two[31m"
    assert third.endswith("(not verified)  base64 AAE=")
    assert qd.err == "" and "\x1b" not in qd.out
    assert holder.asked[-1] == {"chain": "log", "limit": 2048, "follow": False, "ticket": None}
    assert qd("tail", "log", "--limit", "1", "--json") == 0
    assert [json.loads(line) for line in qd.out.splitlines()] == holder.records[1:]


def test_tail_says_on_stderr_that_older_records_are_gone(holder: ChainHolder, qd: Qd) -> None:
    holder.records = [RECORD | {"text": "41", "gone": True}, RECORD | {"text": "42"}]
    for words in ([], ["--json"]):
        assert qd("tail", "log", *words) == 0
        assert len(qd.out.splitlines()) == 2
        assert qd.err.startswith("tail log: older records were deleted") and qd.err.count("\n") == 1


def test_tail_of_chain_without_holder_or_removed_chain_says_so(holder: ChainHolder, qd: Qd) -> None:
    assert qd("tail", "other") != 0
    assert "no running node has it" in one_line(qd.err)
    assert qd("tail", "log", "--follow") == 3
    assert "has stopped" in one_line(qd.err)
    assert qd("tail", "node/x") == 2
