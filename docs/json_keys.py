"""Describes the keys of each command's `--json` output, for the reference.

A test compares this table with real output. The keys of lists and nodes come from their declarations. The keys of a nested
object are written with a dot, named in the object's description, or described in NESTED.
"""

from collections.abc import Iterator
from typing import Annotated, NamedTuple, get_args, get_origin

import msgspec

from agent.protocol.host_metrics import HOST_METRICS
from agent.protocol.lists import LISTS
from agent.protocol.lists.config import CONFIG, JSON_KEYS
from agent.protocol.lists.disks import DISKS
from agent.protocol.lists.host_details import DESCRIPTIONS
from agent.protocol.lists.list_spec import ListSpec
from agent.protocol.lists.nodes import ListedNode
from agent.protocol.lists.services import SERVICES

MANY = "an array of objects"
ONE = "one object"
LINES = "one object per line"


class Answer(NamedTuple):
    """The output of a command. `like` names another answer whose keys this one has as well."""

    commands: str
    form: str
    keys: dict[str, str]
    like: str = ""
    note: str = ""


UNITS = {"share": ", 0 to 1", "time": " (timestamp)", "size": " in bytes"}
LIST_NOTES = {
    "daemons": "`qd view services` prints the same rows, plus units and containers with problems.",
    "alerts": "`qd alerts show ID` prints one of these objects.",
}


def _of_list(spec: ListSpec) -> Answer:
    keys = {}
    for key, field in spec.fields.items():
        key_implies_unit = key.endswith(("at_ms", "_bytes"))
        keys[key] = field.describe("" if key_implies_unit else UNITS.get(field.kind, ""))
    return Answer(f"`qd {spec.command_name}`", MANY, keys, note=LIST_NOTES.get(spec.name, ""))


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


COMMON = {
    "ago_ms": DISKS.fields["ago_ms"].about,
    "at_ms": "time of the event or command",
    "boot": SERVICES.fields["boot"].about,
    "by": "who issued the command",
    "confirm_id": "id for `qd confirm`, if a change awaits confirmation",
    "dry_run": "true if the output is only a plan",
    "hash": "SHA-256 of the content",
    "host": SERVICES.fields["host"].about,
    "id": SERVICES.fields["node_id"].about,
    "node_id": SERVICES.fields["node_id"].about,
    "keys": LISTS["secrets"].fields["keys"].about,
    "machine": DISKS.fields["machine"].about,
    "mesh": SERVICES.fields["mesh"].about,
    "node": SERVICES.fields["node"].about,
    "op_id": "id of the command, as in `qd audit`; null if none was sent",
    "root": SERVICES.fields["root"].about,
    "since_ms": SERVICES.fields["since_ms"].about,
    "size": "size in bytes",
    "took_ms": "time from the command to the response",
}
"""Keys that the reference describes once. A command's section only names a key that has the description given here."""


def _common(*keys: str) -> dict[str, str]:
    return {key: COMMON[key] for key in keys}


ANSWERS: dict[str, Answer] = {
    "nodes": Answer("`qd nodes`", MANY, _node_keys()),
    "node": Answer(
        "`qd node NODE`",
        ONE,
        {
            "node": (
                "the node's row in `qd nodes`, plus `history` and `python`. `history` lists recent CPU usage, where 1000 is "
                "100%. `python` has the keys `version`, `path` and `bundled`"
            ),
            "changes": "up to 200 rows of `qd changes` from the hour before the current problem",
            "answered_by": "the node that responded, possibly as a relay",
            "told_by": "the node that supplied the data. Other nodes know less than NODE itself, so some keys can be null",
            "age_ms": "age of the data",
            "why": "events that led to the state, as in `qd events`",
            "did": "the node's recent actions, as in `qd events`",
            "last_seen": "a dead node's last report (see below)",
            "daemons": "rows of `qd daemons`",
            "replicas": (
                "copies of chains and files. Keys: `chain`, `holders`, `desired`, `leader`, `intent`, `eviction_pending`, "
                "`last_rebalance_age_ms`"
            ),
            **dict.fromkeys(
                ("peers", "avoid_list", "wants", "recently_emitted", "stats"),
                "the agent's internal state, for debugging",
            ),
            "held_back": "deferred actions. Keys: `what`, `reason`, `in_ms`",
            "recent_failures": "recent failures, oldest first",
            "local": (
                "the node's self-reported state. Keys: `state`, `since_ms`, `reason`, `by`, `op_id`, `cordoned`, `drain`, "
                "`update_deadline_in_ms`, `backpressure`"
            ),
            "local_maintenance": (
                "progress of maintenance. Keys: `state`, `since_ms`, `reason`, `deadline_in_ms`, `by`, `op_id`, `left` "
                "(remaining work)"
            ),
            "self_test": "the last self-test. Keys: `ok`, `reason`, `at_ms`, `build`",
            "backpressure": "true if the node is overloaded",
            "counters": "how often the agent rejected input, by error code",
            "code": "the running agent's `folder` and `version`. `others` lists the folders of other installations",
        },
    ),
    "meshes": Answer(
        "`qd meshes`",
        MANY,
        {
            **_common("mesh"),
            "pub": "fingerprint of the mesh's identity key",
            "home": "true if this machine has the mesh's keys",
            **dict.fromkeys(
                ("publisher.id", "publisher.name", "publisher.addr"),
                "id, name and address of the node that publishes the mesh",
            ),
            "epoch": "a counter that increases with each new publisher",
            "version": "a counter that increases with each change",
            "expires_in_ms": "time left on the publisher's lease",
            "expired": "true if the hosts are unexpectedly unreachable",
            "nodes": "number of nodes: `total`, and one key for each state",
            "hosts": "like `nodes`, but excluding consoles and workstations",
            **dict.fromkeys(("cpu", "mem"), "mean usage of the running nodes, 0 to 1"),
            "age_ms": "time since the last update",
            "backbone": "how meshes find each other: `pool` (direct connections) or `nats`",
            "route": "route to the publisher: `direct`, `relay` or `backbone` (NATS)",
            "rtt_ms": "round-trip time to the publisher",
            "listed": "true if your mesh may list this mesh's nodes",
            "access": "why this machine couldn't log in: `unreachable` or `refused`",
            "impostors": "meshes with the same name but another key",
            "reason": "why the mesh is unreachable",
        },
    ),
    "apply --check": Answer(
        "`qd apply --check`",
        ONE,
        {
            "file": "the validated file",
            "entries": "the number of entries, by table",
            "warnings": "likely mistakes",
        },
    ),
    "config": Answer("`qd config`", MANY, {key: CONFIG.fields[key].describe() for key in JSON_KEYS}),
    **{spec.command_name: _of_list(spec) for spec in LISTS.values() if spec.command_name},
    "service": Answer(
        "`qd service`",
        ONE,
        {
            key: text
            for key, text in _of_list(DESCRIPTIONS).keys.items()
            if key not in LISTS["services"].fields
        },
        like="services",
        note="For a unit, `depends_on` lists the units that it requires or wants.",
    ),
    "events": Answer(
        "`qd events`",
        MANY,
        {
            **_common("mesh", "node", "id", "op_id", "by", "at_ms"),
            "kind": "`node.state_changed`, `daemon.crashed`, `control.received` …; some kinds have more keys",
            "from": "previous state",
            "to": "new state",
            "source": "how the event was detected: `exited`, `silent`, `left` …",
            "reason": "cause of the event",
        },
        note="`qd logs NODE` prints the same objects, one per line.",
    ),
    "audit": Answer(
        "`qd audit`",
        MANY,
        {
            **_common("at_ms", "op_id"),
            "op": "the command",
            "target": "the node that received the command",
            "operator": "who signed the command",
            "fingerprint": "fingerprint of the signing key",
            "result": "`done`, `accepted`, `refused` …; a job ends as `done`, `failed` or `cancelled`",
            "reason": "the reason for the result",
            "subject": "what a mesh-wide command affects, such as a host, a key or a job",
            "code": "error code: `role`, `timed_out` …",
            "status": "exit status of a `qd run` command. `result` is `done` even if this is nonzero",
            "verified": "true if the responding node verified the signature",
            "node": "the node that recorded the command",
            "position": "position in the mesh-wide order of commands",
            "affects": "the hosts, service, process or alerts that the command acts on, as text; null if that is "
            "`target` or the whole mesh",
        },
    ),
    "tail": Answer(
        "`qd tail CHAIN`",
        LINES,
        {
            **_common("at_ms", "op_id", "by"),
            "node": "the node that received the record",
            "text": "the record, if it is text",
            "base64": "the record, if it is binary",
            "verified": "true if the signature is valid",
        },
    ),
    "status": Answer(
        "`qd status`",
        ONE,
        {
            "well": "true if `trouble` is empty",
            "hosts": "number of hosts, including dead ones",
            "trouble": "problems, worst first. Keys: `node`, `mesh`, `subject`, `text`, `since_ms`",
            "notes": "remarks such as a busy host, in the format of `trouble`",
            "unwatched": "the rows of `qd unwatched`",
        },
    ),
    "doctor": Answer(
        "`qd doctor`",
        ONE,
        {
            "ok": "true if nothing is wrong",
            "build": "the locally installed build",
            "checks": "the results. Keys: `what`, `ok`, `text`, `node` (null for this machine)",
        },
    ),
    "uncordon": Answer(
        "Operations",
        MANY,
        {
            **_common("op_id", "id", "mesh", "took_ms"),
            "target": "name of the target node",
            "op": "the command: `kill`, `drain`, `maintenance_enter` …",
            "result": (
                "`done`, `accepted` (in progress), `refused`, `unreachable`, `unknown` (the command may have arrived)"
            ),
            "state": "state of the target afterwards",
            "reason": "why the command failed or was refused",
            "code": "error code: `role`, `expired`, `timed_out` …",
            "route": "route to the target: `local`, `direct` or `relay` (through another node)",
            "recorded": "where the audit record is: `local` (only on the target) or `replicated`",
            "skew_ms": "how far the target's clock is ahead of this machine's",
        },
        note="Commands such as `qd drain`, `qd kill` and `qd operators grant` print one object per target.",
    ),
    "kill --dry-run": Answer(
        "Operations with `--dry-run`",
        MANY,
        {
            **_common("dry_run"),
            "blast": "predicted effects on the node",
            "warnings": "warnings about the effects",
            "data_age_ms": "age of the data used for the prediction",
        },
        like="uncordon",
    ),
    "reboot --dry-run": Answer(
        "`qd reboot --dry-run`",
        MANY,
        {**_common("node", "id", "mesh", "dry_run"), "batch": "the host's batch number, from 1"},
        note="Also applies to `qd run --rolling --dry-run`.",
    ),
    "images update --dry-run": Answer(
        "`qd images update --dry-run`",
        MANY,
        {
            "changes": "planned version changes, by service name",
            "held_back": "why services are skipped, by service name",
        },
        like="reboot --dry-run",
        note="Also applies to `qd images rollback --dry-run`.",
    ),
    "append": Answer("`qd append`", MANY, {"chain": "name of the chain"}, like="uncordon"),
    "apply": Answer(
        "`qd apply`",
        MANY,
        {
            **_common("confirm_id"),
            "target": "name of the mesh",
            "id": "id of the node that accepted the spec",
            "diff": "what the new spec changes (see below); null if the active spec is unreadable",
            "nodes.reached": "hosts that have the spec",
            "nodes.missed": "unresponsive nodes, which get the spec when they return",
        },
        like="uncordon",
        note="Also applies to `qd edit` and the subcommands of `qd checks`.",
    ),
    "reach": Answer(
        "`qd reach`",
        MANY,
        {
            **_common("node", "node_id", "mesh"),
            "result": (
                "`open`, `refused`, `timeout`, `unreachable` (no route), `no_name` (failed lookup), `tls` (failed "
                "handshake) or `http` (status 400 or higher)"
            ),
            "address": "the address reached; after a failure, the first address tried",
            "addresses": "all addresses that the name resolves to on that host",
            "took_ms": "time from the name lookup to the result",
            "detail": "the error, the HTTP status, or how long the certificate is valid",
            "code": "why the node didn't try: `silent`, `gone`, `old_build`, `busy`, `other_mesh` …",
        },
    ),
    "incident": Answer(
        "`qd incident`",
        ONE,
        {
            "file": "the file that was written",
            "bytes": "size of the file",
            **dict.fromkeys(("from_ms", "to_ms"), "start and end of the period (timestamps)"),
        },
    ),
    "incident open": Answer(
        "`qd incident open FILE`",
        ONE,
        {
            **dict.fromkeys(("from_ms", "to_ms"), "start and end of the period (timestamps)"),
            "nodes": "names of the nodes",
            "records": (
                "what happened, oldest first. `kind` is `event`, `change`, `command`, `log` or `load`. Other keys: `at_ms`, "
                "`node`, `text`"
            ),
            "verified": "true if the file is unmodified, and signed by an operator whom this machine knows",
        },
    ),
    "confirm": Answer(
        "`qd confirm`",
        MANY,
        {
            **_common("node", "mesh", "by"),
            "id": "id of the change, the same on all hosts",
            "op": "the command: `copy`, `run` or `apply`",
            "what": "the file, command line or spec, if your role may read it",
            "left_ms": "time that was left before the rollback",
            "result": "`done`, `refused`, `unreachable`; null with `--dry-run`",
            "reason": "why the confirmation failed",
            "code": "error code",
        },
    ),
    "search": Answer(
        "`qd search TEXT`",
        MANY,
        {
            **_common("node", "mesh"),
            "at_ms": "time of the entry, or of a service's last state change",
            "where": (
                "`event`, `failure`, `audit` (a signed command), `alert`, `daemon`, `service`, `log`, `change` or "
                "`spec`"
            ),
            "subject": "the service, file, command, log name or spec id",
            "text": "the matching text, or an excerpt",
        },
    ),
    "specs show": Answer(
        "`qd specs show ID`",
        ONE,
        {
            **_common("mesh", "by", "at_ms"),
            "id": "id of the spec",
            "in_force": "true for the active spec",
            "spec": "the parsed spec, if this version can read it",
            "text": "the file as it was applied",
        },
    ),
    "specs diff": Answer(
        "`qd specs diff ID [ID]`",
        ONE,
        {
            **_common("mesh"),
            **dict.fromkeys(("from", "to"), "ids of the older and the newer spec"),
            **dict.fromkeys(
                ("added", "removed", "unchanged"),
                "spec entries, identified by `table` and `name`; null if either spec is unreadable",
            ),
            "changed": (
                "the modified entries. In each entry, `keys` lists the changed settings. "
                "A setting has a name (`key`), an `old` value and a `new` value"
            ),
            "text": "a unified diff",
        },
    ),
    "apply --show": Answer(
        "`qd apply --show`",
        ONE,
        {
            **_common("mesh", "by", "at_ms"),
            "op_id": "id of the active spec, if any",
            "spec": "the parsed spec, including defaults",
            "text": "the text of the file",
        },
    ),
    "put": Answer(
        "`qd put`",
        ONE,
        {
            **_common("hash", "size", "op_id", "took_ms"),
            "result": "`done`",
            "name": "name of the stored file",
            "replicas": "desired number of copies",
            "node": "the node that received the file",
        },
    ),
    "get": Answer(
        "`qd get`",
        ONE,
        {
            **_common("hash", "size", "took_ms"),
            "result": "`done`",
            "name": "name of the stored file",
            "file": "the file that was written",
            "put_by": "fingerprint of the uploader's key",
            "holders": "nodes that have a copy",
            "node": "the node that responded",
        },
    ),
    "run": Answer(
        "`qd run`, `qd reboot`",
        MANY,
        {
            **_common("node", "id", "mesh", "op_id", "took_ms", "confirm_id"),
            "result": "`done`, `timed_out`, `refused`, `unreachable` or `not_tried` (the job stopped earlier)",
            "status": "exit status; null if the command was stopped or didn't run",
            **dict.fromkeys(("stdout", "stderr"), "the command's output"),
            "reason": "why the node refused or was unreachable",
            "code": "error code: `role`, `no_program`, `old_build` …",
            "drained": "true if the job drained the host",
            "rebooted": "true if the job rebooted the host",
            "job": "id of the job, for `--rolling` and `qd reboot`",
        },
    ),
    "copy": Answer(
        "`qd copy`",
        MANY,
        {
            **_common("node", "id", "mesh", "hash", "size", "op_id", "took_ms", "confirm_id"),
            "file": "source file",
            "path": "destination",
            "created": "true if the file is new",
            "open_to_all": "true if the file is world-readable",
            "link_to": "the link's target, if `path` was a link",
            "link_kept": "true if the copy kept the link and replaced its target",
            "old_build": "always false",
            "result": "`done`, `refused`, `unreachable`",
            "status": "exit status of `--then`; set only for the last file",
            "output": "the last output of `--then`",
            "reason": "why the copy failed",
            "code": "error code: `no_directory`, `disk_full`, `forbidden`, `then_failed`, `not_tried` …",
            "rolled_back": "true if `--then` failed, and the old files are back",
            "diff": "with `--dry-run`, the changes to the file; `result` is then null unless the host refuses",
        },
    ),
    "history": Answer(
        "`qd history NODE`",
        ONE,
        {
            **_common("id", "mesh"),
            "name": "name of the node",
            "from_replica": "the node that responded on behalf of NODE, if any",
            "last_ms": "timestamp of the newest record",
            "step_ms": "time that each sample covers",
            "samples": (
                "samples, oldest first, each ending at `at_ms`. `cpu`, `mem` and `disk` are usage, 0 to 1. `cpu_most` and "
                "`mem_most` are peaks. The other metrics are averages, with the same keys as in `qd nodes`"
            ),
        },
    ),
    "history of a service": Answer(
        "`qd history NODE/NAME`",
        ONE,
        {
            **dict.fromkeys(("service", "kind"), "the service's name and kind, as in `qd services`"),
            "samples": (
                "hourly samples, oldest first, each ending at `at_ms`. `cpu` (0 to 1) and `mem_bytes` are averages. "
                "`cpu_most` and `mem_most_bytes` are peaks"
            ),
        },
        like="history",
    ),
    "invite": Answer(
        "`qd invite`",
        ONE,
        {
            **_common("mesh", "op_id", "id"),
            "token": "the single-use token",
            "addrs": "addresses that the joining host connects to",
            "ttl_ms": "lifetime of the token",
            "expires_at_ms": "when the token expires",
            "open": "number of valid tokens",
            "node": "the node that admits the joining host",
            "secrets": "false with `--no-secrets`",
        },
    ),
    "admit": Answer(
        "`qd admit`",
        MANY,
        {
            **_common("mesh"),
            "name": "the name that the node has given itself",
            "id": "the node's id, which follows from its key",
            "state": "`waiting`, `inherited` for an unsigned member from before an upgrade, or `admitted` by this command",
            "kind": "the kind that the node reports, if known",
            "addr": "the address from which the node has called, if known",
        },
    ),
    "forget --stolen": Answer(
        "`qd forget --stolen`, `qd operators revoke --stolen`",
        ONE,
        {
            **_common("mesh", "dry_run"),
            "stolen": "names of the hosts that are locked out permanently",
            "new_key": "file of your new admin key, if any",
            "revoked": "fingerprints of the keys that this command revoked",
            "hosts": "names of the hosts that got the new mesh key",
            "left_out": "names of the other nodes that were removed",
            "secrets": "names of the secrets to replace",
            "contacts": "names of the contacts to replace",
            "next_steps": "what remains to do",
            "problems": "why the lock-out is incomplete. Any entry causes exit status 1",
        },
    ),
    "init": Answer(
        "`qd init`",
        ONE,
        {
            **_common("mesh"),
            "home": "the folder given by `--home` or `QD_HOME`",
            "config": "folder with keys and settings",
            "created": "true if the mesh is new",
            "made": "files that were created",
            "mended": "folders whose unsafe permissions were fixed",
            "operator": "fingerprint of your admin key",
        },
    ),
}

NESTED = {
    "node": {
        "`last_seen`": {
            "age_ms": "age of the report",
            **dict.fromkeys(("cpu", "mem", "load", "disk", "disks"), "the last readings"),
            "failures": "rows of `qd failures`",
            "processes": "rows of `qd top` (requires `operate`)",
            "services": "each service's `name`, `kind` and `state` (requires `operate`)",
            "commands": "recent commands (requires `operate`). Keys: `at_ms`, `by`, `text`, `undo_at_ms`",
            "lines": "log lines (requires `operate`). Keys: `at_ms`, `source`, `text`",
        },
    },
    "jobs": {
        "each item in `hosts`": {
            **dict.fromkeys(("node", "node_id"), "the host's name and id"),
            **dict.fromkeys(
                ("result", "status", "reason", "drained", "rebooted", "failed"), "the outcome on this host"
            ),
            **dict.fromkeys(("began_at_ms", "took_ms"), "start time and duration"),
            "turn_ms": "duration, excluding downloads and waits",
            "batch": "batch number",
            "retries": "number of retries",
            "away_ms": "how long the host may be offline during its turn",
            "stage": "`begin`, `drain`, `run`, `reboot`, `check`, `done` or `failed`; initially null",
            "overdue": "true if the host is taking too long",
            "output": "the command's last lines (requires `admin`)",
            "upgraded": "number of upgraded packages",
            "packages": "a string naming the first few upgraded packages",
            "restarted": "number of restarted units",
            "images": "services whose images changed",
            "held_back": "services whose new images were held back",
        },
    },
    "checks": {
        "`fault`": {
            "step": "the failed step, `connect` or `tls`",
            "address": "the failing address",
            "on": "selector for the probing hosts",
            "count": "number of checks that probe the address",
            "checks": "names of the first few checks",
        },
        "`history`": {
            **dict.fromkeys(
                ("half_hours", "days"),
                "results per period. Keys: `at_ms`, `up_ms`, `partial_ms`, `down_ms`, `took_ms`",
            ),
            "changes": "state changes. Keys: `at_ms`, `state`, `reason`",
        },
    },
    "apply": {
        "`diff`": {
            **dict.fromkeys(
                ("added", "removed", "changed", "unchanged"), "spec entries, as in `qd specs diff`"
            ),
            "nodes": "what each node starts and stops",
            "placed": "the nodes assigned to each daemon",
            "held": "daemons that lack resources to start",
            "stopped": "daemons that an operator stopped",
            "shortfalls": "daemons with too few nodes",
            "windows": "the next patch windows",
        },
    },
}
"""The keys of nested objects that are too large for a table cell, by answer and object."""


def keys_of(name: str) -> dict[str, str]:
    """Returns every key of an answer with its description."""
    answer = ANSWERS[name]
    others = keys_of(answer.like) if answer.like else {}
    return others | answer.keys
