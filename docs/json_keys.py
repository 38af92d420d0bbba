"""Describes the keys of each command's `--json` output, for the reference.

A test compares this table with real output. The keys of lists and nodes come from their declarations. The keys of a nested
object are written with a dot, or are named in the object's description.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, NamedTuple, get_args, get_origin

import msgspec

from agent.core.host_metrics import HOST_METRICS
from agent.core.lists import LISTS
from agent.core.lists.alerts import ALERTS
from agent.core.lists.config import CONFIG, JSON_KEYS
from agent.core.lists.daemons import DAEMONS
from agent.core.lists.list_spec import ListSpec
from agent.core.lists.nodes import ListedNode
from agent.core.lists.services import SERVICES

MANY = "an array of objects"
ONE = "an object"
LINES = "one object per line"


class Answer(NamedTuple):
    """The output of a command. `like` names another answer whose keys this one has as well."""

    commands: str
    form: str
    keys: dict[str, str]
    like: str = ""


UNITS = {"share": ", 0 to 1", "time": ", as Unix time in milliseconds", "size": ", in bytes"}


def _of_list(spec: ListSpec) -> Answer:
    commands = f"`qd {spec.command_name}`" + ("" if spec is SERVICES else f", `qd view {spec.name}`")
    if spec is DAEMONS:
        commands += "; `qd view services` adds units and containers with problems"
    if spec is ALERTS:
        commands += "; `qd alerts show ID` prints one such object"
    keys = {key: field.describe(UNITS.get(field.kind, "")) for key, field in spec.fields.items()}
    return Answer(commands, MANY, keys)


def _documented_keys(row_type: type[msgspec.Struct], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yields (key, description) for each field with a `Doc`. A nested struct without a `Doc` yields its own fields."""
    for field in msgspec.structs.fields(row_type):
        key = prefix + field.encode_name
        if get_origin(field.type) is Annotated:
            _, doc = get_args(field.type)
            yield key, doc.about
            continue
        for nested in (field.type, *get_args(field.type)):
            if hasattr(nested, "__struct_fields__"):
                yield from _documented_keys(nested, f"{key}.")


def _node_keys() -> dict[str, str]:
    keys = {}
    for key, description in _documented_keys(ListedNode):
        if key == "vitals_age_ms":  # Its description refers to the metrics above it.
            for metric in HOST_METRICS:
                keys[metric.key] = metric.about + UNITS.get(metric.unit, "")
        keys[key] = description
    return keys


OP = {
    "op_id": "id of the command, also in the audit log; null: nothing was sent",
    "target": "name of the target node",
    "id": "the id of that node",
    "mesh": "its mesh",
    "op": "the command: `kill`, `drain`, `maintenance_enter` …",
    "result": "`done`, `accepted` (still in progress), `refused`, `unreachable`, `unknown` (it may have arrived)",
    "state": "state of the target afterwards",
    "reason": "why it was refused or failed",
    "code": "machine-readable reason: `role`, `expired`, `timed_out` …",
    "route": "how it was sent: `local`, `direct`, or `relay` (through another node)",
    "recorded": "`replicated`: other nodes have the record, too; `local`: only the target has it",
    "took_ms": "time from the command to the response",
    "skew_ms": "how far the target's clock is ahead of this machine's",
}

CONFIRM_ID = "with `--confirm`: the id for `qd confirm`; null: nothing is pending"

ANSWERS: dict[str, Answer] = {
    "nodes": Answer("`qd nodes`, `qd view fleet`", MANY, _node_keys()),
    "node": Answer(
        "`qd node NODE`",
        ONE,
        {
            "node": (
                "the node as in `qd nodes`, with `history`: its last CPU values, in thousandths; and `python`, on which "
                "its agent runs: `version`, `path`, `bundled` (false: that of the host's system)"
            ),
            "changes": "the last 200 changes of its host in the hour before its current problem began, as in `qd changes`",
            "answered_by": "the node that responded; what only the node itself knows is null if it didn't respond",
            "told_by": "the node that this comes from: itself, or if it is dead the one that has a copy of its log",
            "age_ms": "age of this information",
            "why": "events that led to its state, as in `qd events`",
            "did": "its recent events, in the same format",
            "last_seen": (
                "of a dead node: its last report to its neighbours: `age_ms`, `mem`, `cpu`, `load`, `disk`, `disks`, "
                "`failures` (as in `qd failures`), `services` (`name`, `kind`, `state`), "
                "`processes` (as in `qd top`), `commands` (`at_ms`, `by`, `text`, `undo_at_ms`) "
                "and `lines` (`at_ms`, `source`, `text`); "
                "the last four are null below the role `operate`"
            ),
            "daemons": "its daemons, as in `qd daemons`",
            "replicas": (
                "copies that it has: `chain`, `holders`, `desired`, `leader`, `intent`, "
                "`eviction_pending`, `last_rebalance_age_ms`"
            ),
            "peers": "the other nodes as it sees them",
            "avoid_list": "nodes that it avoids, why and for how long",
            "wants": "planned actions",
            "held_back": "deferred actions: `what`, `reason`, `in_ms`",
            "recently_emitted": "its last decisions",
            "recent_failures": "its recent failures, the newest last",
            "local": (
                "its own state: `state`, `since_ms`, `reason`, `by`, `op_id`, `cordoned`, `drain`, "
                "`update_deadline_in_ms`, `backpressure`"
            ),
            "local_maintenance": (
                "`state`, `since_ms`, `reason`, `deadline_ms`, `deadline_in_ms`, `left` (what still "
                "runs), `by`, `op_id`"
            ),
            "self_test": "its last self-test: `ok`, `reason`, `at_ms`, `build`; null if it has had none",
            "backpressure": "true if it is overloaded",
            "stats": "counters of its engine since its start, by name",
            "counters": "input that it refused or dropped since its start, by code",
            "code": (
                "the code that it runs: `folder`, `version`, and `others`, the folders of other copies on its host; "
                "null if the node itself did not respond"
            ),
        },
    ),
    "meshes": Answer(
        "`qd meshes`, `qd view meshes`",
        MANY,
        {
            "mesh": "its name",
            "pub": "fingerprint of its identity key",
            "home": "true if this machine has its keys",
            "publisher.id": "the node that publishes it; null: none does at the moment",
            "publisher.name": "its name",
            "publisher.addr": "its address, `HOST:PORT`",
            "epoch": "a counter that increases with each new publisher",
            "version": "a counter that increases with each change",
            "expires_in_ms": "time until the mesh counts as unreachable, if its publisher stays silent",
            "expired": "true if its hosts can't be reached, and aren't off as planned",
            "nodes": "number of nodes: `total`, and one key for each state",
            "hosts": "the same without consoles and workstations, as last known; null: an older version",
            "cpu": "mean CPU use of its running nodes, 0 to 1",
            "mem": "mean memory use of its running nodes, 0 to 1",
            "age_ms": "time since its last update",
            "backbone": "how meshes find each other: `pool` or `nats`",
            "route": "how its publisher is reached: `direct`, `relay`, or `backbone` if only through NATS",
            "rtt_ms": "round-trip time to its publisher",
            "listed": "true if this mesh may see its nodes",
            "access": "`unreachable` or `refused` if this machine could not log in there; else null",
            "impostors": "other meshes that use its name with another key",
            "reason": "why it can't be reached",
        },
    ),
    "apply --check": Answer(
        "`qd apply --check`",
        ONE,
        {
            "file": "the file, which is valid",
            "entries": "the number of entries, by table",
            "warnings": "likely mistakes",
        },
    ),
    "config": Answer("`qd config`", MANY, {key: CONFIG.fields[key].describe() for key in JSON_KEYS}),
    **{spec.command_name: _of_list(spec) for spec in LISTS.values() if spec.command_name},
    "events": Answer(
        "`qd events`, `qd view events`; `qd logs NODE`, one per line",
        MANY,
        {
            "at_ms": "when, as Unix time in milliseconds",
            "kind": (
                "`node.state_changed`, `daemon.crashed`, `control.received` …; some kinds have more keys"
            ),
            "node": "name of the node that it is about",
            "id": "the id of that node",
            "mesh": "its mesh",
            "from": "the state before",
            "to": "the state after",
            "source": "how it was noticed: `exited`, `silent`, `left` …",
            "reason": "why",
            "op_id": "id of the command that caused it",
            "by": "who issued that command",
        },
    ),
    "audit": Answer(
        "`qd audit`, `qd view audit`",
        MANY,
        {
            "at_ms": "when, as Unix time in milliseconds",
            "op_id": "id of the command",
            "op": "the command",
            "target": "its target",
            "operator": "who signed it",
            "fingerprint": "fingerprint of the key that signed it",
            "result": "`done`, `accepted`, `refused` …; of a job that has stopped: `done`, `failed` or `cancelled`",
            "reason": "why",
            "subject": "what a command for the mesh was about: the command of a job, a host, a key …",
            "code": "reason code, if it was refused, invalidated or interrupted: `role`, `timed_out` …",
            "status": "exit status of a command of `qd run`; `result` is `done` regardless",
            "verified": "true if the responding node checked the signature and it is valid",
            "node": "the node that recorded it",
            "position": "its place in the order that all nodes share",
        },
    ),
    "tail": Answer(
        "`qd tail CHAIN`",
        LINES,
        {
            "at_ms": "when, as Unix time in milliseconds",
            "node": "the node that received it",
            "op_id": "id of the command",
            "by": "who signed it",
            "text": "the record; null: it isn't text",
            "base64": "the record, if it isn't text",
            "verified": "true if the signature is valid",
        },
    ),
    "status": Answer(
        "`qd status`",
        ONE,
        {
            "well": "true if `trouble` is empty",
            "hosts": "number of hosts, including dead ones",
            "trouble": "problems, worst first: `node` and `mesh` (null: it concerns no single one), `subject`, "
            "`text`, `since_ms` (how long it has lasted; null: unknown)",
            "notes": "notes that aren't problems, in the same format: a busy host, a silence, a wrong clock",
            "unwatched": "the rows of `qd unwatched`",
        },
    ),
    "doctor": Answer(
        "`qd doctor`",
        ONE,
        {
            "ok": "true if nothing is wrong",
            "build": "the build that is installed here",
            "checks": "one row for each check: `what`, `ok`, `text`, `node` (null: this machine)",
        },
    ),
    "uncordon": Answer("commands that act: `qd drain`, `qd kill`, `qd operators grant` …", MANY, OP),
    "kill --dry-run": Answer(
        "commands that act, with `--dry-run`",
        MANY,
        {
            "dry_run": "true",
            "blast": "what would happen to this node",
            "warnings": "warnings to consider first",
            "data_age_ms": "age of the data behind this forecast",
        },
        like="uncordon",
    ),
    "reboot --dry-run": Answer(
        "`qd reboot` and `qd run --rolling`, with `--dry-run`",
        MANY,
        {
            "node": "name of the host",
            "id": "its node id",
            "mesh": "its mesh",
            "batch": "number of its batch, from 1",
            "dry_run": "true",
        },
    ),
    "images update --dry-run": Answer(
        "`qd images update` and `qd images rollback`, with `--dry-run`",
        MANY,
        {
            "changes": "the services that would change: name → versions; null if the host's plan is unknown",
            "held_back": "the services that are held back: name → reason",
        },
        like="reboot --dry-run",
    ),
    "append": Answer("`qd append`", MANY, {"chain": "the chain that has the record now"}, like="uncordon"),
    "apply": Answer(
        "`qd apply`, `qd edit`, `qd checks add`, `remove`, `pause` and `resume`",
        MANY,
        OP
        | {
            "target": "name of the mesh",
            "id": "id of the node that accepted the spec",
            "mesh": "the same name",
            "op": "`apply`",
            "state": "null",
            "diff": (
                "what changes; null: the active spec can't be read. "
                "Entries `added`, `removed`, `changed`, `unchanged`; `nodes`: what each starts and "
                "stops; `placed`, `held`, `stopped`, `shortfalls`; `windows`: the next one of each `[[patch]]`"
            ),
            "nodes.reached": "nodes that have the spec",
            "nodes.missed": "nodes that didn't respond; they get it when they are back",
            "confirm_id": CONFIRM_ID,
        },
    ),
    "reach": Answer(
        "`qd reach`",
        MANY,
        {
            "node": "the node that checked it",
            "node_id": "the id of that node",
            "mesh": "its mesh",
            "result": (
                "`open`, `refused`, `timeout` (no response), `unreachable` (no route), `no_name` (the name "
                "doesn't resolve), `tls` (connected, but the TLS handshake failed), `http` (a status of 400 or more); "
                "null: not checked"
            ),
            "address": "the address that it connected to, or tried first",
            "addresses": "all addresses that the name resolves to on that host",
            "took_ms": "time from the name lookup to the result",
            "detail": "the error, the HTTP status, or how long the certificate is valid",
            "code": "why it was not checked: `silent`, `gone`, `old_build`, `busy`, `other_mesh` …; null: it was",
        },
    ),
    "incident": Answer(
        "`qd incident`",
        ONE,
        {
            "file": "the file that was written",
            "bytes": "its size",
            "from_ms": "start of the time range, as Unix time in milliseconds",
            "to_ms": "its end",
        },
    ),
    "incident open": Answer(
        "`qd incident open FILE`",
        ONE,
        {
            "from_ms": "start of the time range, as Unix time in milliseconds",
            "to_ms": "its end: when it was collected",
            "nodes": "names of the nodes",
            "records": (
                "what happened, oldest first: `at_ms`, `node`, `kind` (`event`, `change`, `command`, `log`, `load`), `text`"
            ),
            "verified": "true if the file is unmodified, and signed by an operator whom this machine knows",
        },
    ),
    "confirm": Answer(
        "`qd confirm`",
        MANY,
        {
            "id": "id of the change, the same on all hosts of one command",
            "op": "the command: `copy`, `run` or `apply`",
            "node": "the node on which it is pending",
            "mesh": "its mesh",
            "what": "the file, the command line or the spec; null: your role may not read it",
            "by": "who made the change",
            "left_ms": "time that was left before the rollback",
            "result": "`done`, `refused`, `unreachable`; null with `--dry-run`",
            "reason": "why it was refused or failed",
            "code": "machine-readable reason",
        },
    ),
    "search": Answer(
        "`qd search TEXT`",
        MANY,
        {
            "at_ms": "when, as Unix time in milliseconds; for a service the start of its current state; null: not known",
            "node": "the node that it is about; null for a spec",
            "mesh": "its mesh",
            "where": (
                "`event`, `failure`, `audit` (a signed command), `alert`, `daemon`, `service`, `log`, `change` or `spec`"
            ),
            "subject": "the service, file or command concerned; of a log its NAME for `qd logs NODE/NAME`; of a spec its id",
            "text": "what was found; for a long text, an excerpt",
        },
    ),
    "specs show": Answer(
        "`qd specs show ID`",
        ONE,
        {
            "mesh": "name of the mesh",
            "id": "id of the `qd apply` that set it",
            "at_ms": "when, as Unix time in milliseconds",
            "by": "who signed it",
            "in_force": "true if it is the active spec",
            "spec": "the spec as JSON; null: this version can't read it",
            "text": "the file as it was applied",
        },
    ),
    "specs diff": Answer(
        "`qd specs diff ID [ID]`",
        ONE,
        {
            "mesh": "name of the mesh",
            "from": "id of the older spec; null: none was applied before",
            "to": "id of the newer one",
            "added": "entries that only the newer one has: `table`, `name`; null: this version can't read both",
            "removed": "entries that only the older one has",
            "changed": "entries that differ, each with its `keys`: `key`, `old`, `new`",
            "unchanged": "entries that both have",
            "text": "the difference of the texts, as `diff -u` prints it",
        },
    ),
    "apply --show": Answer(
        "`qd apply --show`",
        ONE,
        {
            "mesh": "name of the mesh",
            "op_id": "id of the `qd apply` that set it; null: no spec is active",
            "by": "who signed it",
            "at_ms": "when, as Unix time in milliseconds",
            "spec": "the spec as it was read, with all defaults",
            "text": "the text of the file",
        },
    ),
    "put": Answer(
        "`qd put`",
        ONE,
        {
            "result": "`done`",
            "name": "name of the stored file",
            "hash": "SHA-256 of the content",
            "size": "size in bytes",
            "replicas": "desired number of copies",
            "op_id": "id of the command",
            "node": "the node that received it",
            "took_ms": "time from the command to the response",
        },
    ),
    "get": Answer(
        "`qd get`",
        ONE,
        {
            "result": "`done`",
            "name": "name of the stored file",
            "file": "where it was written",
            "hash": "SHA-256 of the content",
            "size": "size in bytes",
            "put_by": "fingerprint of the key that stored it",
            "holders": "nodes that have a copy",
            "node": "the node that responded",
            "took_ms": "time from the command to the response",
        },
    ),
    "run": Answer(
        "`qd run`, `qd reboot`",
        MANY,
        {
            "node": "name of the node",
            "id": "the id of that node",
            "mesh": "its mesh",
            "result": "`done`, `timed_out`, `refused`, `unreachable`; `not_tried`: the job stopped before this host",
            "status": "its exit status, as in a shell; null: it was stopped, or didn't run",
            "stdout": "what it wrote to standard output",
            "stderr": "what it wrote to standard error",
            "reason": "why it was refused, or the node not reached",
            "code": "machine-readable reason: `role`, `no_program`, `old_build` …",
            "op_id": "id of the command",
            "took_ms": "how long it took",
            "confirm_id": CONFIRM_ID,
            "drained": "with `--rolling` and for `qd reboot`: true if the host was drained",
            "rebooted": "likewise: true if it was rebooted",
            "job": "likewise: id of the job",
        },
    ),
    "copy": Answer(
        "`qd copy`",
        MANY,
        {
            "node": "name of the node",
            "id": "the id of that node",
            "mesh": "its mesh",
            "file": "the file that was copied",
            "path": "where it was copied to",
            "hash": "SHA-256 of the content",
            "size": "size in bytes",
            "created": "true if no file was there before",
            "open_to_all": "true if all users of the host can read the file; null: an older version",
            "link_to": "the file that `path` pointed to, if `path` was a link",
            "link_kept": "true if `path` still is that link, and the file behind it was replaced",
            "old_build": "true if the node runs an older version, which keeps neither mode nor owner",
            "result": "`done`, `refused`, `unreachable`",
            "status": "exit status of the command of `--then`, in the row of the last file; null: it didn't run",
            "output": "the end of that command's output",
            "reason": "why it was not copied",
            "code": "machine-readable reason: `no_directory`, `disk_full`, `forbidden` …",
            "op_id": "id of the command",
            "took_ms": "how long it took",
            "confirm_id": CONFIRM_ID,
        },
    ),
    "history": Answer(
        "`qd history NODE`",
        ONE,
        {
            "id": "the node's id",
            "name": "its name",
            "mesh": "its mesh",
            "from_replica": "the node whose copy of the log this comes from; null: the node itself",
            "last_ms": "time of its newest record, as Unix time in milliseconds",
            "step_ms": "time that each sample covers",
            "samples": (
                "one per step, the oldest first: `at_ms`, its end; `cpu`, `mem` and `disk` use of the host, 0 to "
                "1; `cpu_most` and `mem_most`, the highest in that time; the means of `load`, `swap`, `pressure`, "
                "`temperature` and the traffic, as in `qd nodes`; null: nothing was recorded"
            ),
        },
    ),
    "history of a service": Answer(
        "`qd history NODE/NAME`",
        ONE,
        {
            "id": "the node's id",
            "name": "the node's name",
            "mesh": "the node's mesh",
            "service": "the service's name, as in `qd services`",
            "kind": "the service's kind",
            "from_replica": "the node whose copy of the log this comes from; null: the node itself",
            "last_ms": "time of the service's newest record in the period, as Unix time in milliseconds, or null",
            "step_ms": "time that each sample covers: one hour",
            "samples": (
                "one per hour, the oldest first and the current hour last: `at_ms`, the hour's end; the means `cpu` "
                "(share of the host, 0 to 1) and `mem_bytes`; the peaks `cpu_most` and `mem_most_bytes`; "
                "null: nothing was recorded"
            ),
        },
    ),
    "invite": Answer(
        "`qd invite`",
        ONE,
        {
            "token": "the token, for one host",
            "mesh": "mesh that the host can join",
            "addrs": "addresses that the host connects to",
            "ttl_ms": "how long it is valid",
            "expires_at_ms": "when it expires, as Unix time in milliseconds",
            "open": "number of tokens that are valid now",
            "op_id": "id of the command",
            "node": "the node that admits the host",
            "id": "the id of that node",
        },
    ),
    "forget --stolen": Answer(
        "`qd forget --stolen`, `qd operators revoke --stolen`",
        ONE,
        {
            "mesh": "the mesh",
            "dry_run": "true if nothing was changed; the other keys then describe the plan",
            "stolen": "names of the hosts that are locked out permanently",
            "new_key": "file of your new admin key; null: none was created",
            "revoked": "fingerprints of the keys that this command revoked",
            "hosts": "names of the hosts that got the new mesh key",
            "left_out": "names of the other nodes that didn't get the key",
            "secrets": "names of the secrets to replace",
            "contacts": "names of the contacts to replace",
            "next_steps": "what remains to do, one sentence each",
            "problems": "why the lock-out is incomplete, one sentence each; the exit status is then 1",
        },
    ),
    "init": Answer(
        "`qd init`",
        ONE,
        {
            "home": "the folder of `--home` or `QD_HOME`; null: none was given",
            "config": "folder with keys and settings",
            "mesh": "its name",
            "created": "true if the mesh is new",
            "made": "files that were created",
            "mended": "folders that were writable by other users, and have been fixed",
            "operator": "fingerprint of your key, which can control the mesh",
        },
    ),
}


def keys_of(name: str) -> dict[str, str]:
    """Returns every key of an answer with its description."""
    answer = ANSWERS[name]
    others = keys_of(answer.like) if answer.like else {}
    return others | answer.keys
