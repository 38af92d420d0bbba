"""Splits the hosts of a rolling job, such as a fleet reboot, into batches that run in sequence. Pure."""

from collections.abc import Callable, Sequence

TAG = "tag."


def tag_key(apart: str) -> str:
    """Returns the key of a tag reference: `rack` for `tag.rack`. Raises ValueError for other text."""
    if not apart.startswith(TAG) or apart == TAG:
        raise ValueError("name a tag, such as tag.rack")
    return apart.removeprefix(TAG)


def batch_size(text: str, hosts: int) -> int:
    """Returns the number of hosts that `2` or `20%` allows at the same time, at least 1. Raises ValueError."""
    digits = text.removesuffix("%")
    if not digits.isascii() or not digits.isdigit() or not int(digits):
        raise ValueError("use a number such as 2, or a percentage such as 20%")
    if digits == text:
        return int(text)
    if int(digits) > 100:
        raise ValueError("a percentage can't exceed 100%")
    return max(1, hosts * int(digits) // 100)


def plan_batches(
    hosts: Sequence[str], size: int, group_of: Callable[[str], str] | None = None
) -> list[list[str]]:
    """Splits hosts into batches of at most `size`, with at most one host per group. Larger groups go first."""
    groups: dict[str, list[str]] = {}
    for host in hosts:
        groups.setdefault(host if group_of is None else group_of(host), []).append(host)
    batches: list[list[str]] = []
    while remaining := [group for group, members in groups.items() if members]:
        if group_of is not None:
            remaining.sort(key=lambda group: -len(groups[group]))  # Avoids a tail of batches with one host.
        batches.append([groups[group].pop(0) for group in remaining[:size]])
    return batches


def plan_in_order(hosts: Sequence[str], size: int, group_of: Callable[[str], str]) -> list[list[str]]:
    """Splits hosts into batches of at most `size`, with at most one host per group, strictly keeping their order."""
    batches: list[list[str]] = []
    for host in hosts:
        if not batches or len(batches[-1]) == size or group_of(host) in map(group_of, batches[-1]):
            batches.append([])
        batches[-1].append(host)
    return batches
