"""Converts the row of another mesh into the problem that alert rules evaluate. Pure."""

from agent.protocol.lists.problem import MESH_LOST, Problem, same_row_key, with_reason
from agent.views.fleet.meshes import MeshRow
from discovery.wording import counted, span_text


class AlertMeshRow(MeshRow):
    """A row of `qd meshes`, with extra fields that decide whether an alert about the mesh fires or resolves."""

    is_retired = False
    """True if the mesh was forgotten, or is off as planned."""
    is_listed = True
    """False for a placeholder row that `qd meshes` doesn't show, and that exists only to resolve alerts."""
    is_undecided = False
    """True until the notifier has listened long enough to know whether the mesh's hosts are up."""
    is_local_fault = False
    """True if the mesh only seems unreachable, because the notifier's own gateway or backbone has failed."""
    has_responded = False
    """True if a host of an expired mesh has responded to a direct request."""
    watched_meshes = 1


def mesh_problem(row: MeshRow, now: float) -> Problem:
    if row.expired:
        problem = _unreachable(row, now)
    else:
        text = with_reason(f"mesh {row.name}: {row.lease_text(now)}", row.detail(now))
        problem = Problem(
            row.name, None, None, text=text, more="qd meshes", end=(f"mesh {row.name} is back", "")
        )
    if not isinstance(row, AlertMeshRow):
        return problem
    return problem._replace(
        is_ignored=row.is_retired,
        may_fire=row.is_listed,
        is_current=not row.is_undecided,
        is_paused=row.is_local_fault,
        batch_size=row.watched_meshes,
    )


def for_user_rule(problem: Problem) -> Problem:
    """Returns a mesh's problem as user-defined alert rules see it: without grouping or suppression.

    The built-in rule `mesh down` combines or suppresses related problems, but a user's rule fires for every row.
    """
    return problem._replace(cause="", causes=(), batch_key="", is_paused=False)


def _unreachable(row: MeshRow, now: float) -> Problem:
    hosts = counted(int(row.total), "host") if row.total else "hosts"
    text = f"mesh {row.name} is unreachable: no report from its {hosts}"
    age_ms = row.age_ms(now)
    if age_ms is not None:
        text += f" for {span_text(round(age_ms))}"
    details = [f"If it is gone for good: qd meshes forget {row.name}"]
    if row.backbone_problem:
        details.insert(0, "The NATS server doesn't respond either, which may be the cause.")
    # `for` doesn't count from the last report: after an outage of the sender, that is old for healthy meshes too.
    return Problem(
        row.name,
        None,
        None,
        since_ms=row.expired_ms(row.received),
        text=text,
        details=tuple(details),
        more="qd meshes",
        cause=MESH_LOST,
        causes=(same_row_key("meshes", row.id),),
        batch_key=MESH_LOST,
    )
