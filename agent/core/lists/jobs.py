"""The list of the jobs of a mesh."""

from __future__ import annotations

from typing import Annotated

from agent.core.lists.list_spec import Doc, Listed, ListSpec, Mesh, Row

STATES = ("running", "paused", "failed", "done", "cancelled")
HOSTS = (
    "an array, in the order of the job: `node`, `node_id`, `batch`, `stage` (`begin`, `drain`, `run`, `reboot`, "
    "`check`, `done`, `failed`; null: not started), `result`, `status`, `reason`, `drained`, `rebooted`, `failed`, "
    "`began_at_ms`, `took_ms`, `output` (the last lines of its command, as one text; null below the role `admin`), "
    "`upgraded` (the number of packages in its upgrade), `packages` (the first of them, as one text)"
)


class ListedJob(Listed, frozen=True, kw_only=True):
    id: Annotated[str, Doc("its id", kind="word")]
    mesh: Mesh = None
    op: Annotated[str, Doc("a job without a command only reboots", words=("run", "reboot", "patch"))]
    by: Annotated[str, Doc("the operator who started it")]
    state: Annotated[str, Doc("its state", words=STATES)]
    done: Annotated[int, Doc("number of hosts that are done")]
    total: Annotated[int, Doc("number of its hosts")]
    failed: Annotated[int, Doc("number of hosts that failed")]
    started_at_ms: Annotated[int, Doc("when it was started")]
    until_ms: Annotated[int | None, Doc("after this it starts no further host", kind="time")] = None
    no_majority: Annotated[bool, Doc("true if it is paused because too few nodes can be reached")] = False
    command: Annotated[str | None, Doc("what each host runs; null: nothing", "operate")] = None
    reason: Annotated[
        str | None, Doc("why it is paused, waits or has failed; when it is done, the hosts that it left out")
    ] = None
    hosts: Annotated[list[Row], Doc(HOSTS, for_admins=("output",))]
    window: Annotated[str | None, Doc("the `[[patch]]` entry for which the hosts began it")] = None
    left_out: Annotated[dict[str, str] | None, Doc("hosts of that entry that have no turn: name → why")] = (
        None
    )
    ended_at_ms: Annotated[int | None, Doc("when it was done")] = None
    age_ms: Annotated[int | None, Doc("time since it was done")] = None


JOBS = ListSpec(
    "jobs",
    ListedJob,
    "jobs: commands, upgrades and reboots that go from host to host",
    asks="nobody",
    other_meshes=None,
    for_alerts=True,
    single_key="rows",
)
