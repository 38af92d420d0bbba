"""Debian 12 and 13 in one mesh, and one table of verdicts on containers that is played on each of their engines.

Compose starts all containers, also those of Podman. All cases are played at the same time.
"""

import json
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import pytest

from tests.hosts.downloads import debian_template, drill_programs, run
from tests.hosts.engines import FILES, IMAGE
from tests.hosts.nspawn_hosts import NspawnHost
from tests.hosts.operator_machine import Operator
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]


class Case(NamedTuple):
    """A container, what is done to it, and the verdict: its state, True if it rings, and a part of its reason."""

    script: str
    settings: dict[str, Any]
    do: str
    state: str | None
    failing: bool
    reason: str = ""


RUNS = "exec sleep 9999"
CRASHES = "while test ! -e /srv/app/broken; do sleep 1; done; sleep 1; exit 2"
ALWAYS = {"restart": "always"}
CHECK = {"healthcheck": {"test": "test ! -e /srv/app/broken", "interval": "3s", "retries": 1}}
STOP, KILL = "{engine} stop -t 1 {name}", "kill -KILL $({engine} inspect -f '{{{{.State.Pid}}}}' {name})"
RUN_ONCE = "{compose} run -T --name {name} one-off; test $? = 3"
CASES = {
    "stopped": Case(RUNS, ALWAYS, STOP, "stopped", False, "stopped by somebody"),
    "stopped-with-error": Case("trap 'exit 1' TERM; sleep 9999 & wait", {}, STOP, "stopped", False, "stopped by somebody"),
    "adopted-and-stopped": Case(RUNS, {}, STOP, "stopped", False),
    "crashed": Case(CRASHES, {}, "", "failed", True, "exit status 2"),
    "crashed-after-reload": Case(RUNS, {}, f"{{engine}} kill -s HUP {{name}}; sleep 1; {KILL}", "failed", True, "SIGKILL"),
    "crash-loop": Case(CRASHES, ALWAYS, "", None, True, "exit status 2"),
    "unhealthy": Case(RUNS, CHECK, "", "running", True, "its health check fails"),
    "recreated": Case(RUNS, ALWAYS, "{compose} up -d -t 1 --force-recreate recreated", "running", False),
    "one-off": Case("exit 3", {"profiles": ["by-hand"]}, RUN_ONCE, "failed", False, "exit status 3"),
}  # fmt: skip
SUITES = {"deb-12": "bookworm", "deb-13": "trixie"}
SOCKETS = {"podman": "/run/podman/podman.sock", "docker": "/run/docker.sock"}
SPEC = '[[daemon]]\nname = "{0}"\ncontainer = "{0}-adopted-and-stopped"\nall = true\n'


def compose(engine: str) -> str:
    return f"DOCKER_HOST=unix://{SOCKETS[engine]} docker-compose -p {engine} -f /srv/app/{engine}.json"


def project(engine: str) -> str:
    common = {"image": "box", "network_mode": "none", "volumes": ["/srv/app:/srv/app"]}
    services = {
        name: {
            **common,
            "container_name": f"{engine}-{name}",
            "command": ["/bin/sh", "-c", case.script],
            **case.settings,
        }
        for name, case in CASES.items()
    }
    return json.dumps({"services": services})


def play(host: NspawnHost, engine: str) -> None:
    for name, case in CASES.items():
        if case.do:
            host.output(case.do.format(engine=engine, name=f"{engine}-{name}", compose=compose(engine)))


def has_verdict(row: dict[str, Any], case: Case) -> bool:
    return (
        case.state in (None, row["state"])
        and row["failing"] is case.failing
        and case.reason in (row["reason"] or "")
    )


@pytest.fixture(scope="module")
def engines(operator: Operator) -> list[tuple[NspawnHost, str]]:
    """Returns the engines of two deployed hosts. Their containers run, and one of each is adopted."""
    hosts = operator.network.up(
        *SUITES, templates={name: debian_template(suite) for name, suite in SUITES.items()}
    )
    for host in hosts:
        run("cp", "-aT", drill_programs(SUITES[host.name]), host.root)
        for name, text in FILES.items():
            host.write(name, text)
        host.output("groupadd -r docker; systemctl daemon-reload")
        for engine in SOCKETS:
            host.write(f"srv/app/{engine}.json", project(engine))
            host.output(
                f"set -e; systemctl start {engine}.socket\n{IMAGE.format(engine=engine)}{compose(engine)} up -d"
            )
    operator.make_mesh(*SUITES)
    operator.apply("".join(map(SPEC.format, SOCKETS)))
    wait_until(
        lambda: [row["state"] for row in operator.ask("daemons")] == ["running"] * 4, "all are adopted", 120
    )
    return [(host, engine) for host in hosts for engine in SOCKETS]


def test_hosts_have_other_engines_and_the_same_python(
    operator: Operator, engines: list[tuple[NspawnHost, str]]
) -> None:
    versions = [host.output(f"{engine} --version").split()[2].partition(".")[0] for host, engine in engines]
    assert versions == ["4", "20", "5", "26"]
    assert [operator.python_of(name)["version"][:5] for name in SUITES] == ["3.15."] * 2


def test_compose_project_is_listed_restarted_and_entered_on_each_engine(
    operator: Operator, engines: list[tuple[NspawnHost, str]]
) -> None:
    script = "trap 'exit 0' TERM; echo ready; sleep 9999 & wait"
    service = {"image": "box", "network_mode": "none", "command": ["/bin/sh", "-c", script]}
    services = {"db": service, "app": {**service, "depends_on": ["db"]}}
    for host, engine in engines:
        name = f"shop-{engine}"
        host.write("srv/app/shop.json", json.dumps({"services": services}))
        command = f"DOCKER_HOST=unix://{SOCKETS[engine]} docker-compose -p {name} -f /srv/app/shop.json"
        host.output(f"{command} up -d")
        check_project(operator, host.name, name)


def check_project(operator: Operator, host: str, name: str) -> None:
    def containers() -> list[str]:
        rows = operator.ask("services", host, f"project={name}", "image:box")
        return [row["name"] for row in rows if row["state"] == "running"]

    wait_until(lambda: len(containers()) == 2, "the project is listed", 60)
    results = operator.ask("restart", f"{host}/project:{name}")
    assert [result["result"] in ("done", "accepted") for result in results] == [True, True], results
    wait_until(
        lambda: operator.qd("logs", f"{host}/{name}").stdout.count("ready") >= 4, "both starts are logged", 60
    )
    assert (
        operator.output(f"qd ssh {results[0]['target']} /bin/sh -c 'test -e /usr/bin/ssh || echo inside'")
        == "inside\n"
    )


def test_each_engine_gives_the_verdicts_of_the_table(
    operator: Operator, engines: list[tuple[NspawnHost, str]]
) -> None:
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda each: play(*each), engines))
    for name in SUITES:
        operator.network[name].output("touch /srv/app/broken")
    awaited = {
        (host.name, f"{engine}-{name}"): case for host, engine in engines for name, case in CASES.items()
    }
    wrong: dict[tuple[str, str], object] = {}

    def all_agree() -> bool:
        rows = {(row["node"], row["name"]): row for row in operator.ask("services", "--all")}
        assert [
            rows[key] for key in awaited.keys() & rows if rows[key]["failing"] and not awaited[key].failing
        ] == []
        wrong.clear()
        wrong.update(
            {
                key: rows.get(key)
                for key, case in awaited.items()
                if key not in rows or not has_verdict(rows[key], case)
            }
        )
        return not wrong

    try:
        wait_until(all_agree, "each container has its verdict", 180)
    finally:
        print(*wrong.items(), sep="\n")
    assert ["stopped on its host" in str(row["held_back"]) for row in operator.ask("daemons")] == [True] * 4
