"""Prepares a job: which hosts can take part, in which batches, and what happens on each. Pure."""

from collections.abc import Mapping, Sequence

from agent.protocol.ops.job_args import HOSTS_MAX
from agent.protocol.ops.job_batches import batch_size, plan_batches, plan_in_order, tag_key
from agent.protocol.restrictions import Effect, require_allowed
from agent.protocol.rights import ADMIN, require_max_role
from agent.views.fleet.node_row import NodeRow
from discovery.errors import Refused
from discovery.text import clean
from discovery.wording import counted, some_names
from tui.exit_codes import UNREACHABLE, USAGE, Fail, as_usage_error
from tui.model.ops.blast_radius import Forecast, data_age_ms, forecast
from tui.model.ops.job_plan import plan_text
from tui.ops.one_version import require_upgraded
from tui.ops.prepare.forecasts import COMMAND_TEXTS, as_agent_user, hosts_title
from tui.ops.prepare.images import check_image_selection, image_effects
from tui.ops.prepare.operations import Details, FleetView, JobOperation, Prepared

TITLES = {
    "patch": "Patch",
    "reboot": "Reboot",
    "images update": "Update images on",
    "images rollback": "Roll back images on",
}
ONE_MESH = "all hosts must be in one mesh; name it with --mesh, or one of its nodes with --via"


class JobRefused(Refused):
    """Raised if a job can't start because some hosts can never run it. `by_host` has their refusals, by node id."""

    def __init__(self, hosts: Sequence[NodeRow], by_host: Mapping[str, Refused]) -> None:
        refused = [host for host in hosts if host.id in by_host]
        first = by_host[refused[0].id]
        others = [host.name for host in refused if by_host[host.id] is not first]
        sentence = first.sentence
        if others:
            sentence += f"; {some_names(others)} can't do this job either"
        super().__init__(first.code, sentence)
        self.by_host = by_host


def prepare_job(job: JobOperation, view: FleetView, details: Details) -> Prepared:
    warnings: list[str] = []
    hosts = _eligible_hosts(job, view, warnings)
    if not job.is_named:
        hosts.sort(key=lambda host: host.id == view.receiver_id)  # the user follows the job through that host
        # These hosts must recover before the job reaches any other.
        hosts.sort(key=lambda host: host.id not in details.broken_hosts)
    batches = _batches(job, hosts, warnings)
    try:
        require_upgraded((row.fields for row in view.rows.values()), hosts[0].mesh)
    except Refused as error:
        raise JobRefused(hosts, {host.id: error for host in hosts}) from None
    if job.images is not None:
        check_image_selection(job, job.images, hosts, details)
    fields = dict(job.fields)
    if job.options.settle_ms is not None:
        fields["settle_ms"] = job.options.settle_ms

    warnings += details.warnings
    for host in hosts:
        warnings += details.host_warnings.get(host.id, ())
    names = {host.id: host.name for host in hosts}
    title = TITLES.get(job.verb, COMMAND_TEXTS["run"][0])
    refusal = _obstacle_refusal(hosts, details)
    effects = Forecast(
        title=hosts_title(title, list(names.values())),
        lines=_host_lines(job, hosts, view, details),
        warnings=tuple(warnings),
        danger=False,
        data_age_ms=data_age_ms(hosts, view.now),
        count=len(hosts),
        refusal=refusal.sentence if refusal else "",
        order_text=plan_text(job.fields, job.options, batches, names),
    )
    return Prepared(effects, batches, fields, details, refusal)


def _obstacle_refusal(hosts: Sequence[NodeRow], details: Details) -> Refused | None:
    """Returns the error that names the hosts which can never do the job, or None if all hosts can."""
    refusals = {}
    for host in hosts:
        obstacle = details.job_obstacles.get(host.id)
        if obstacle is not None:
            refusals[host.id] = Refused(obstacle.code, f"{host.name}: {clean(obstacle.reason)}")
    return JobRefused(hosts, refusals) if refusals else None


def _eligible_hosts(job: JobOperation, view: FleetView, warnings: list[str]) -> list[NodeRow]:
    """Returns the selected hosts that may run the rolling job.

    Raises Fail if any of them is offline, if they are in several meshes, or if there are too many.
    """
    hosts = _without_role_limited(job, view.find_rows(job.node_ids), warnings)
    _require_unrestricted(hosts)
    if len({host.mesh for host in hosts}) > 1:
        raise Fail(USAGE, f"{job.verb}: {ONE_MESH}")
    offline = [host.name for host in hosts if not host.present]
    offline += [node_id for node_id in job.node_ids if node_id not in view.rows]
    if offline:
        hint = "exclude such hosts with !state:dead in a filter"
        raise Fail(UNREACHABLE, f"{job.verb}: {', '.join(offline)}: not running; {hint}")
    if len(hosts) > HOSTS_MAX:
        raise Fail(USAGE, f"{job.verb}: a job can have at most {HOSTS_MAX} hosts; select fewer")
    return hosts


def _without_role_limited(job: JobOperation, hosts: Sequence[NodeRow], warnings: list[str]) -> list[NodeRow]:
    """Returns the hosts whose `max_role` allows a job. Raises Refused for a named host that doesn't, or if none is left."""
    limited = [host for host in hosts if host.fields.max_role not in (None, ADMIN)]
    if not limited:
        return list(hosts)
    if job.is_named or len(limited) == len(hosts):
        require_max_role(limited[0].name, str(limited[0].fields.max_role), ADMIN, f"{job.verb}: a job")
    warnings.append(
        f"skipped, because their max_role allows no jobs: {', '.join(host.name for host in limited)}"
    )
    return [host for host in hosts if host.fields.max_role in (None, ADMIN)]


def _require_unrestricted(hosts: Sequence[NodeRow]) -> None:
    """Raises JobRefused if a restriction, such as read-only mode, forbids jobs on any of the hosts."""
    refusals = {}
    for host in hosts:
        try:
            require_allowed(host.name, host.fields.restriction, Effect.RUN_PROGRAMS)
        except Refused as refusal:
            refusals[host.id] = refusal
    if refusals:
        raise JobRefused(hosts, refusals)


def _batches(job: JobOperation, hosts: Sequence[NodeRow], warnings: list[str]) -> list[list[str]]:
    """Splits the ids of the hosts into the batches that a rolling job runs one after another.

    If the user listed the hosts by name, their order is preserved.
    """
    options = job.options
    host_ids = [host.id for host in hosts]
    with as_usage_error(f"{job.verb}: --batch {options.batch}"):
        size = batch_size(options.batch, len(hosts))
    if options.apart is None:
        return plan_batches(host_ids, size)

    with as_usage_error(f"{job.verb}: --apart {options.apart}"):
        key = tag_key(options.apart)
    untagged = [host.name for host in hosts if key not in host.tags]
    if len(untagged) == len(hosts):
        raise Fail(USAGE, f"{job.verb}: --apart {options.apart}: none of these hosts has this tag")
    if untagged:
        warnings.append(f"without {options.apart}, so never two of them at a time: {', '.join(untagged)}")
    groups = {host.id: host.tags.get(key, "") for host in hosts}
    plan = plan_in_order if job.is_named else plan_batches
    return plan(host_ids, size, groups.__getitem__)


def _host_lines(
    job: JobOperation, hosts: Sequence[NodeRow], view: FleetView, details: Details
) -> tuple[tuple[str, str], ...]:
    """Returns the name of each host with the job's effect on that host."""
    if job.images is not None:
        plans = details.image_plans
        return tuple(
            (host.name, line) for host in hosts for line in image_effects(job.images, plans.get(host.id))
        )
    host_ids = [host.id for host in hosts]
    drain = forecast(view.rows.values(), host_ids, "drain", now=view.now, daemons=details.daemons)
    lines = []
    for host, (_, drain_effect) in zip(hosts, drain.lines, strict=True):
        effect = _host_effect(job, host)
        stops_daemons = job.options.drain and bool(host.daemons and host.daemons[0])
        if stops_daemons:
            effect += f"; {drain_effect}"
        lines.append((host.name, effect))
    return tuple(lines)


def _host_effect(job: JobOperation, host: NodeRow) -> str:
    if job.verb == "reboot":
        return "is offline while it reboots"
    if job.verb != "patch":
        return as_agent_user(COMMAND_TEXTS["run"][1], host)
    if host.fields.patches is None:
        return "pending upgrades are not known yet"
    effect = f"{counted(round(host.fields.patches), 'upgrade')} pending"
    if host.fields.security_patches:
        effect += f", {host.fields.security_patches:.0f} for security"
    return effect
