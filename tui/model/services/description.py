"""Lays out the description of one service, for `qd service` and the console."""

from collections.abc import Sequence

from agent.protocol.lists.host_details import DescribedService
from agent.text import formatting
from agent.views.drawing.spans import Line
from tui.model.line_layout import join_phrases, labelled_lines, wrapped

NEEDS_OPERATE = "needs the role operate"


def description_lines(service: DescribedService, cells: int) -> list[Line]:
    """Describes a service: a labelled line for each known fact or list item, such as a mount, and then its unit file."""
    since = "" if service.since_ms is None else f" for {formatting.age(service.since_ms)}"
    at_boot = {True: "starts at boot", False: "doesn't start at boot", None: ""}[service.enabled]
    usage = (
        f"pid {service.pid}" if service.pid else "",
        "" if service.cpu is None else f"{formatting.share(service.cpu)} CPU",
        formatting.size(service.mem_bytes) if service.mem_bytes else "",
    )
    restarts = f"{service.restarts} so far" if service.restarts else ""
    facts: dict[str, Sequence[str | None]] = {
        "Service": [join_phrases(f"{service.node}/{service.name}", service.engine or service.kind)],
        "Description": [service.description],
        "State": [join_phrases(f"{service.state or formatting.UNKNOWN}{since}", service.health, at_boot)],
        "Reason": [service.reason, service.note, service.log_line],
        "Process": [join_phrases(*usage)],
        "Ports": service.addresses,
        "Project": [service.project],
        "Image": [service.image],
        "Defined in": service.files,
        "Definition": [NEEDS_OPERATE] if service.definition is None and service.kind == "unit" else [],
        "Daemon": [service.wanted_as],
        "Commands": [NEEDS_OPERATE] if service.commands is None else service.commands,
        "User": [service.user],
        "Folder": [service.folder],
        "Restart": [join_phrases(service.restart, restarts)],
        "Environment": [
            join_phrases(*service.environment),
            *(f"from {file}" for file in service.environment_files),
        ],
        "Mounts": service.mounts,
        "Depends on": [join_phrases(*service.depends_on or ())],
        "Wanted by": [join_phrases(*service.wanted_by)],
        "Log files": [NEEDS_OPERATE] if service.log_files is None else service.log_files,
    }
    entries = [
        ("" if index else label, text)
        for label, texts in facts.items()
        for index, text in enumerate(filter(None, texts))
    ]
    lines = labelled_lines(entries, cells)
    if service.definition:
        lines.append([])
    for text in service.definition or ():
        role = {"#": "soft", ";": "soft", "[": "name"}.get(text[:1], "text")
        lines += wrapped(text, cells, role) or [[]]
    return lines
