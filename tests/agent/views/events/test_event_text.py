"""Events as people read them: words that go on from the name of the node."""

import re
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import agent
from agent.views.events.event_rows import EventRow
from agent.views.events.event_text import _FORMATTERS, KIND_TEXTS
from discovery.text import clean

NODE = "alpha.broker.1"


def printed(kind: str, **fields: object) -> str:
    given_ = {key.rstrip("_"): value for key, value in fields.items()}
    return EventRow({"kind": kind, "node": NODE, "mesh": "alpha", **given_}, 0).sentence


@pytest.mark.parametrize(
    ("kind", "fields", "words"),
    [
        ("node.changed", {"from_": "alive", "to": "dead", "source": "exited", "by": ["alpha.a", "beta.b"]},
         "dead: its process has exited, reported by a, beta.b"),
        ("node.changed", {"from_": "alive", "to": "dead", "source": "silent", "by": ["alpha.a"]},
         "dead: it doesn't respond to a"),
        ("node.changed", {"from_": "draining", "to": "alive", "source": "gossip"}, "alive again"),
        ("node.state_changed", {"from_": "alive", "to": "draining", "reason": "drain", "by": "ops1"}, "draining, by ops1"),
        ("node.joined", {"to": "joining", "source": "gossip"}, "joined"),
        ("node.joined", {"to": "alive", "source": "gossip", "reason": "was there before this node"}, "alive, as before"),
        ("node.evicted", {"source": "left", "reason": "control_op", "by": "ops1"}, "left: shut down, by ops1"),
        ("node.evicted", {"source": "silent"}, "removed from the list: it is dead"),
        ("daemon.crashed", {"daemon": "web", "reason": "exit status 1", "source": "supervisor"},
         "web crashed: exit status 1"),
        ("control.received", {"op": "maintenance_enter", "result": "accepted", "by": "ops1"},
         "ops1 put alpha.broker.1 into maintenance"),
        ("control.received", {"op": "job", "result": "done", "by": "ops1", "affects": "web-1"},
         "ops1 started a job (web-1)"),
        ("control.received",
         {"op": "reload", "result": "refused", "code": "failed", "by": "ops1", "affects": "web-1/nginx"},
         "ops1 tried to reload web-1/nginx: failed"),
        ("control.received", {"op": "kill", "result": "refused", "code": "role", "by": "ops1"},
         "ops1 tried to kill alpha.broker.1: refused"),
        ("control.received",
         {"op": "stop_process", "result": "accepted", "by": "ops1", "affects": "web-1/pid:7", "reason": "still runs"},
         "ops1 asked to stop web-1/pid:7: still runs"),
        ("lease.changed", {"to": NODE}, "publishes mesh alpha"),
        ("lease.changed", {"to": None}, "no host publishes mesh alpha"),
        ("mesh.expired", {"mesh": "beta", "reason": "nothing heard"}, "mesh beta is unreachable: nothing heard"),
        ("visitor.came", {"addr": "10.0.0.7:4022", "key": "SHA256:9f8a", "words": ["nodes"]},
         "ssh login with key SHA256:9f8a from 10.0.0.7:4022"),
        ("login.refused", {"reason": "login", "addr": "10.0.0.7:4022", "key": "SHA256:9f8a"},
         "refused a login with key SHA256:9f8a from 10.0.0.7:4022: its key is not accepted"),
        ("login.refused", {"reason": "rate", "addr": "10.0.0.7:4022", "key": None},
         "refused a login from 10.0.0.7:4022: too many attempts"),
        ("login.refused", {"reason": "login", "addr": "10.0.0.7:4022", "count": 900},
         "refused 900 more logins from 10.0.0.7:4022: its key is not accepted"),
        ("login.refused", {"reason": "client key: not readable"}, "refused a login: client key: not readable"),
        ("spec.applied", {"by": "ops1", "reason": "changed web"}, "uses the spec that ops1 applied: changed web"),
        ("some.new_kind", {"reason": "of a later build"}, "new kind: of a later build"),
    ],
)  # fmt: skip
def test_event_has_a_sentence(kind: str, fields: dict[str, object], words: str) -> None:
    assert printed(kind, **fields) == words


@settings(deadline=None)
@given(
    st.sampled_from(
        [
            "node.changed",
            "node.evicted",
            "daemon.x",
            "control.sent",
            "lease.changed",
            "mesh.",
            "",
            "alert.\x1b",
        ]
    ),
    st.dictionaries(
        st.sampled_from(["from", "to", "by", "reason", "op", "source", "mesh"]),
        st.text(max_size=5) | st.none(),
    ),
)
def test_invalid_event_is_shown_as_plain_text(kind: str, fields: dict[str, str | None]) -> None:
    reported = EventRow({"kind": kind, **fields}, 0).sentence
    assert reported == clean(reported)  # which keeps what is no control character, a no-break space too


def test_every_kind_of_event_has_a_text_of_its_own() -> None:
    """Without one, a part of the kind is shown: `invited` for `admission.invited`."""
    sources = [path.read_text(encoding="utf-8") for path in Path(agent.__path__[0]).rglob("*.py")]
    kinds = {kind for text in sources for kind in re.findall(r'emit\(\s*"([a-z_]+\.[a-z_]+)"', text)}
    assert len(kinds) > 40
    states = {"node.changed", "node.joined", "node.state_changed"}
    made = {kind for kind in kinds if {kind, kind.partition(".")[0]} & _FORMATTERS.keys()}
    assert kinds - made - KIND_TEXTS.keys() == states
