"""Searches all text files under /var/log."""

from collections.abc import AsyncGenerator, Mapping, Sequence
from functools import partial
from pathlib import Path

from agent.host.log_query import LogQuery
from agent.host.logs import log_folder
from agent.host.logs.file_set import Entry, FileSet, sources_of
from agent.host.logs.merged_log import in_thread
from agent.host.logs.ownership import open_logs, places_named_after
from agent.system.processes.machine import machine
from discovery.text import os_text


async def search_files(
    query: LogQuery, count: int, units: Mapping[str, Sequence[str]], notes: list[str]
) -> AsyncGenerator[tuple[str, Entry]]:
    """Yields the last `count` matching lines of each log, with the unit that writes the log, or else with its path.

    The logs that were written last come first, in case the search times out. `units` has the aliases of each unit.
    Adds a line to `notes` if a file can't be read.
    """
    if machine().is_isolated:
        return
    problems: list[str] = []

    def search(log: Path) -> list[Entry]:
        files = FileSet([sources_of(log)], query)
        entries = files.last(count)
        problems.extend(files.problems.values())
        return entries

    try:
        subjects = await in_thread(lambda: _subjects(units))
        for log, subject in subjects.items():
            for entry in await in_thread(partial(search, log)):
                yield subject, entry
    except OSError as error:
        problems.append(str(error))
    if problems:
        notes.append(f"some of its log files are not searched, such as {problems[0]}")


def _subjects(units: Mapping[str, Sequence[str]]) -> dict[Path, str]:
    """Returns all logs, each with the name of its unit or else with its path."""
    owners = {
        place: unit for unit, aliases in units.items() for place in places_named_after([unit, *aliases])
    }
    for log, writers in open_logs.current().items():
        owners[log] = min(writer.unit for writer in writers)
    logs = log_folder.text_logs(log_folder.files_in(log_folder.LOG_FOLDER))
    return {log: os_text(owners.get(log) or owners.get(log.parent) or log) for log in logs}
