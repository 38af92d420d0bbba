"""Tests that a typing mistake on the command line gets a suggestion."""

from typing import Any

from agent.system.home import Home
from discovery.errors import Refused
from tests.tui.cli.run_qd import Qd
from tests.tui.fake_agent import CannedAgent


def test_filter_without_matches_succeeds_with_a_suggestion(agent: CannedAgent, qd: Qd) -> None:
    assert qd("view", "fleeet") == 0
    assert qd.out == "nothing to show\n" and qd.err == "view: nothing matches 'fleeet'; did you mean fleet?\n"
    assert qd.json("view", "kind:brokr") == [] and "did you mean" in qd.err
    assert qd("view", "fleet kind:console") == 0 and qd.err == ""


def test_unknown_column_is_usage_with_a_suggestion(agent: CannedAgent, qd: Qd) -> None:
    assert qd("view", "fleet stat:dead") == 2 and "did you mean state?" in qd.err


def test_unknown_node_gets_similar_name_as_suggestion(agent: CannedAgent, qd: Qd) -> None:
    for words in (
        ["node", "alpha.comptue.c1"],
        ["cordon", "alpha.comptue.c1"],
        ["logs", "alpha.comptue.c1/web"],
    ):
        assert qd(*words) == 2
        assert "no such node; did you mean alpha.compute.c1?" in qd.err and qd.err.count("\n") == 1
    assert qd("node", "mail") == 2 and "did you mean" not in qd.err


def test_node_of_another_host_gets_its_new_key_there(home: Home, qd: Qd) -> None:
    assert qd("rekey", "web-1") == 2 and "did you mean" not in qd.err and qd.err.count("\n") == 1
    assert "QD_HOME=/var/lib/quarterdeck /opt/quarterdeck/current/bin/qd rekey web-1 &&" in qd.err
    folder = home.node_dir("alpha", "gateway")
    folder.mkdir(parents=True)
    (folder / "identity_ed25519").touch()
    assert qd("rekey", "web-1") == 2 and "did you mean" not in qd.err
    assert qd("rekey", "gatewya") == 2 and "did you mean gateway? Otherwise run on its own host" in qd.err


def test_unknown_service_chain_or_artifact_gets_similar_name_as_suggestion(home: Home, qd: Qd) -> None:
    async def services(link: Any, params) -> Any:
        yield {
            "rows": [
                {"node_id": agent.id, "name": "postgres", "kind": "daemon"},
                {"node_id": agent.id, "name": "nginx.service"},
            ]
        }

    async def chains(link: Any, params) -> Any:
        return {"rows": [{"name": "orders", "kind": "chain"}, {"name": "app.tar", "kind": "artifact"}]}

    async def refuse(link: Any, params) -> Any:
        raise Refused("unknown", "no such thing")
        yield

    async def artifact(link: Any, params) -> Any:
        raise Refused("unknown", "no such thing")

    agent = CannedAgent(home, "alpha.gateway.aaaaaa")
    agent.more_methods = {"services": services, "chains": chains, "service_log": refuse, "tail": refuse}
    agent.more_methods["artifact"] = artifact
    agent.on_op = lambda op: {"result": "refused", "code": "unknown", "reason": "no such thing"}
    with agent:
        for words, name in (
            (["logs", "alpha.gateway.aaaaaa/postgers"], "postgres"),
            (["restart", "alpha.gateway.aaaaaa/nginx.servcie"], "nginx.service"),
            (["get", "app.tra"], "app.tar"),
            (["tail", "ordres"], "orders"),
        ):
            assert qd(*words) == 2
            assert f"; did you mean {name}?" in qd.err and qd.err.count("did you mean") == 1
