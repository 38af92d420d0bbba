"""Formats what a `qd copy` would change on a host, as a unified diff."""

import stat
from difflib import unified_diff

from agent.exec.manifest import DIFF_FILE_BYTES
from agent.protocol.api.commands import CopiedFile
from agent.text.formatting import size
from agent.text.masking import QUOTE_MAX_CHARS, Source, mask
from discovery.text import clean, os_text
from tui.ops.copy_source import PRIVATE_KEY, LocalFile


def diff_lines(local: LocalFile, remote: CopiedFile, mode: int | None, owner: str | None) -> list[str]:
    """Returns the diff for one copied file, folder or link; empty if unchanged. `mode` and `owner` are the new values."""
    entry = local.entry
    old_mode = remote.get("old_mode")
    new_mode = next(each for each in (mode, old_mode, remote.get("new_mode"), entry.mode) if each is not None)
    notes = []
    if entry.kind == "folder":
        notes += ["new folder"] if remote["created"] else []
    elif entry.kind == "link":
        notes += [] if remote.get("is_same") else [f"becomes a link to {entry.content}"]
    elif old_mode is None:
        replaced = f" in place of the link to {remote['link_to']}" if remote["link_to"] else ""
        notes.append(f"new file{'' if remote['link_kept'] else replaced}, mode {new_mode:o}")
    elif old_mode != new_mode:
        notes.append(f"mode {old_mode:o} becomes {new_mode:o}")
    if remote.get("old_owner"):
        notes.append(f"owner {remote['old_owner']} becomes {owner}")

    lines = [f"{remote['path']}: {note}" for note in notes]
    if entry.kind == "file" and not remote.get("is_same"):
        is_private = not entry.mode & new_mode & (old_mode or new_mode) & stat.S_IROTH
        lines += _changed_lines(local, remote, is_private)
    return [clean(line, escape=True) for line in lines]


def _changed_lines(local: LocalFile, remote: CopiedFile, is_private: bool) -> list[str]:
    """Returns the diff of two files. Hides private keys and, with `is_private`, passwords: it may end up in a CI log."""
    path = remote["path"]
    old = b"" if remote["created"] else remote.get("old")
    new = local.path.read_bytes() if local.entry.size <= DIFF_FILE_BYTES else None
    summary = f"{path}: new content, {size(local.entry.size)}"
    if old is None or new is None or b"\0" in old + new:
        return [f"{summary}; too large or not text"]
    if PRIVATE_KEY in old + new:
        return [f"{summary}; a private key is not shown"]

    lines = []
    for line in unified_diff(_split(old), _split(new), path, os_text(local.path)):
        text = line.removesuffix("\n")
        lines.append(text[0] + masked_line(text[1:]) if is_private else text)
        if not line.endswith("\n"):
            lines.append("\\ No newline at end of file")
    return lines


def masked_line(line: str) -> str:
    return mask(Source.COPY_DIFF, line) + ("…" if len(line) > QUOTE_MAX_CHARS else "")


def _split(content: bytes) -> list[str]:
    *lines, last = content.decode(errors="backslashreplace").split("\n")
    return [*(f"{line}\n" for line in lines), *filter(None, [last])]
