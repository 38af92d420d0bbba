"""Formats a scheduled report for a phone screen. Pure."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from agent.alerts.deliver.messages import TITLE_CHARS
from agent.alerts.deliver.notifiers import Notification
from agent.alerts.reports.report_record import Tally
from agent.protocol.lists.changes import CHANGES
from agent.protocol.lists.images import IMAGES
from agent.protocol.lists.jobs import JOBS
from agent.protocol.lists.listing import Listing
from agent.protocol.lists.patches import PATCHES
from agent.spec.schedule import local_text
from agent.text.masking import Source, mask
from agent.text.safe_text import elide, shorten
from agent.views.fleet.fleet_state import Fleet
from agent.views.status.summary import MeshLists, fleet_problems, gap_notes, plain_sentence, verdict
from discovery.text import clean
from discovery.wording import counted, some_names

LINES_MAX = 20
TEXT_CHARS = 900
LINE_CHARS = 120
NAMES_MAX = 4
MESH_CHARS = 24


class Section(NamedTuple):
    head: str
    lines: Sequence[str]


def make_report(fleet: Fleet, found: MeshLists, tally: Tally, timezone: str) -> Notification:
    """Formats the status report: current problems, and the alerts and package upgrades since the last report."""
    findings = fleet_problems(fleet, [found], tally.until_ms)
    mesh = elide(fleet.mesh, MESH_CHARS)
    problems = [plain_sentence(each, LINE_CHARS) for each in findings if not each.is_note]
    notes = [plain_sentence(each, LINE_CHARS) for each in findings if each.is_note]
    fired = _fired(tally)
    patched = list(_patched(found, tally))
    since = _period_heading(local_text(tally.since_ms, timezone), bool(fired), bool(patched))
    patches = _waiting(found.lists.get(PATCHES.name, Listing()))
    images = _pending_images(found.lists.get(IMAGES.name, Listing()))
    sections = [
        Section("Problems:", problems),
        Section("Notes:", [*patches, *images, *notes, *gap_notes(fleet)]),
        Section("Alerts:", fired),
        Section("Patched:", patched),
    ]
    state = shorten(verdict(fleet, findings), LINE_CHARS)
    lines = _fitted_lines(sections, state, since, f"More: qd status (mesh {mesh})")
    title = shorten(f"report: {mesh}, {state}", TITLE_CHARS)[:TITLE_CHARS]
    return Notification(title, "\n".join(lines), "info", {"id": "report"})


def _lines(section: Section, shown: int) -> list[str]:
    """Formats a report section: its heading, its first `shown` lines, and `and N more` for the rest."""
    lines = [shorten(mask(Source.NOTIFICATION, clean(line)), LINE_CHARS) for line in section.lines[:shown]]
    if shown < len(section.lines):
        lines.append(f"and {len(section.lines) - shown} more")
    return [section.head, *(f"- {line}" for line in lines)] if lines else []


def _waiting(patches: Listing) -> Iterator[str]:
    """Yields lines that list the hosts with pending security fixes, a pending reboot, or an unknown patch state."""
    rows = sorted(PATCHES.parse(patches.rows), key=lambda row: row.node or "")
    # `security` counts pending fixes. `kept_fixes` lists fixes that are held, pinned or can't be installed.
    fixes = Counter({row.node: (row.security or 0) + len(row.kept_fixes or ()) for row in rows})
    unknown = [str(row.node) for row in rows if row.manager and row.security is None]
    hosts = {
        "security fixes are pending on": [
            f"{node} ({count})" for node, count in fixes.most_common() if count
        ],
        "a reboot is needed on": [str(row.node) for row in rows if row.reboot_needed],
        "security fixes are unknown on": [*unknown, *sorted(patches.missing.names)],
    }
    return (f"{what} {some_names(names, NAMES_MAX)}" for what, names in hosts.items() if names)


def _pending_images(images: Listing) -> Iterator[str]:
    """Yields lines that list the containers with a pending image, and the hosts whose images couldn't be checked."""
    rows = IMAGES.parse(images.rows)
    pending = sorted(f"{row.node}/{row.name}" for row in rows if row.state == "pending")
    if pending:
        yield f"{counted(len(pending), 'image')} pending: {some_names(pending, NAMES_MAX)}"
    unknown = {str(row.node) for row in rows if row.state == "unknown"}
    unknown.update(source.node for source in images.unread)
    if unknown:
        yield f"image updates are unknown on {some_names(sorted(unknown), NAMES_MAX)}"


def _fired(tally: Tally) -> list[str]:
    counts = Counter(tally.fired).most_common()
    lines = [f"{title} ({count} times)" if count > 1 else title for title, count in counts]
    if tally.others:
        lines.append(counted(tally.others, "other alert"))
    return lines


def _period_heading(start: str, has_alerts: bool, has_patches: bool) -> str:
    if has_alerts and has_patches:
        return f"Since {start}:"
    if has_alerts:
        return f"Since {start} (no patches):"
    if has_patches:
        return f"Since {start} (no alerts):"
    return f"Since {start}: no alerts, no patches."


def _fitted_lines(sections: list[Section], state: str, period_heading: str, footer: str) -> list[str]:
    """Lays out the report's four sections, shortening them until the report fits in one notification."""
    shown = [min(LINES_MAX, len(section.lines)) for section in sections]
    while True:
        problems, notes, fired, patched = map(_lines, sections, shown, strict=True)
        lines = [state, *problems, *notes, period_heading, *fired, *patched, footer]
        fits = len(lines) <= LINES_MAX and len("\n".join(lines)) <= TEXT_CHARS
        if fits or not any(shown):
            return lines
        # Shorten the longest section (the last, in a tie), so that no section crowds out another.
        longest = max(range(len(shown)), key=lambda index: (shown[index], index))
        shown[longest] -= 1


def _patched(found: MeshLists, tally: Tally) -> Iterator[str]:
    """Yields a line for each host whose packages were upgraded in the report's period, by any tool."""
    changes = found.lists.get(CHANGES.name, Listing())
    packages = _upgraded_packages(changes, tally)
    # Jobs are retained for longer than changes, so each host gets the higher of the two counts.
    counts = _upgrades_by_jobs(found.lists.get(JOBS.name, Listing()), tally)
    counts |= Counter({node: len(names) for node, names in packages.items()})
    if changes.missing.names:
        yield f"unknown on {some_names(sorted(changes.missing.names), NAMES_MAX)}"
    for node, count in sorted(counts.items()):
        line = f"{node}: {counted(count, 'package')}"
        names = some_names(dict.fromkeys(packages.get(node, ())), 2)
        yield f"{line} ({names})" if names else line


def _upgraded_packages(changes: Listing, tally: Tally) -> dict[str, list[str]]:
    packages: dict[str, list[str]] = {}
    for row in CHANGES.parse(changes.rows):
        is_upgrade = row.kind == "package" and bool(row.before and row.to) and row.before != row.to
        if is_upgrade and tally.since_ms < row.at_ms <= tally.until_ms:
            packages.setdefault(str(row.node), []).append(str(row.subject))
    return packages


def _upgrades_by_jobs(jobs: Listing, tally: Tally) -> Counter[str]:
    counts = Counter[str]()
    for job in JOBS.parse(jobs.rows):
        for host in job.hosts:
            if not host.upgraded:
                continue
            finished_ms = (host.began_at_ms or 0) + (host.took_ms or 0)
            if tally.since_ms < finished_ms <= tally.until_ms:
                counts[host.node] += host.upgraded
    return counts
