"""The CPU and memory use of each service, summarised by the hour for a node's journal. Pure.

A service's key is `KIND:NAME`, so a recreated container continues its history. Each record has its own names and times,
so a lost record or a clock jump affects no other record.
"""

# No `from __future__ import annotations`: it makes NamedTuple and TypedDict compile each field, which costs memory.

import zlib
from collections.abc import Iterable, Mapping
from itertools import chain
from typing import Annotated, NamedTuple

import msgspec

from discovery.time_units import HOUR_MS

SERVICES_KIND = "node.services"
"""Kind of the record with a `PackedPeriod` as its body."""
SERVICES_MAX = 500
"""Maximum number of services per record. Even with the longest names, they fit into RECORD_MAX_BYTES."""
UNPACKED_MAX_BYTES = 1 << 20
CPU_STEPS = 100_000
MEMORY_UNIT_BYTES = 64 * 1024

type _Amount = Annotated[int, msgspec.Meta(ge=0, lt=2**48)]


class ServiceUsage(NamedTuple):
    """Means and peaks over the `seconds` in which a service had processes. CPU is a share of the host's processors."""

    seconds: float
    cpu: float
    cpu_peak: float
    mem_bytes: float
    mem_peak_bytes: float


class Period(NamedTuple):
    """The usage of each service between two Unix times: a minute, or up to an hour of merged minutes."""

    from_ms: int
    to_ms: int
    services: Mapping[str, ServiceUsage]

    @property
    def hour(self) -> int:
        """The hour in which the period ends, counted from 1970. All of its usage is attributed to that hour."""
        return self.to_ms // HOUR_MS


class PackedPeriod(msgspec.Struct, frozen=True):
    """The stored form of a `Period`. `columns` is `_Columns`, compressed."""

    from_ms: _Amount
    to_ms: _Amount
    columns: bytes


class _Columns(msgspec.Struct, array_like=True):
    """One list per field, because columns compress better than rows."""

    keys: list[str]
    seconds: list[Annotated[int, msgspec.Meta(gt=0)]]
    cpu: list[_Amount]
    cpu_peak: list[_Amount]
    memory: list[_Amount]
    memory_peak: list[_Amount]


def merge_usage(first: ServiceUsage, second: ServiceUsage) -> ServiceUsage:
    """Combines a service's CPU and memory usage in two periods: time-weighted means, and the higher peaks."""
    seconds = first.seconds + second.seconds
    return ServiceUsage(
        seconds,
        (first.cpu * first.seconds + second.cpu * second.seconds) / seconds,
        max(first.cpu_peak, second.cpu_peak),
        (first.mem_bytes * first.seconds + second.mem_bytes * second.seconds) / seconds,
        max(first.mem_peak_bytes, second.mem_peak_bytes),
    )


def merge_periods(first: Period, second: Period) -> Period:
    """Merges two periods into one that spans both, with the combined usage of the largest services."""
    services = dict(first.services)
    for key, usage in second.services.items():
        services[key] = merge_usage(services[key], usage) if key in services else usage
    # The extra room lets a service that started late in the hour overtake smaller ones.
    retained = largest(services, 2 * SERVICES_MAX)
    return Period(min(first.from_ms, second.from_ms), max(first.to_ms, second.to_ms), retained)


def largest(services: Mapping[str, ServiceUsage], count: int) -> Mapping[str, ServiceUsage]:
    """Returns at most `count` services, chosen alternately by memory and by CPU.

    Both are multiplied by the running time, so that short-lived services don't displace permanent ones.
    """
    if len(services) <= count:
        return services
    by_memory = sorted(services, key=lambda key: -services[key].mem_bytes * services[key].seconds)
    by_cpu = sorted(by_memory, key=lambda key: -services[key].cpu * services[key].seconds)
    ranked = dict.fromkeys(chain.from_iterable(zip(by_memory, by_cpu, strict=True)))
    return {key: services[key] for key in list(ranked)[:count]}


def pack(period: Period) -> PackedPeriod:
    """Encodes the largest SERVICES_MAX services of a period."""
    keys = sorted(largest(period.services, SERVICES_MAX))
    usages = [period.services[key] for key in keys]
    columns = _Columns(
        keys,
        [max(1, round(usage.seconds)) for usage in usages],
        [round(usage.cpu * CPU_STEPS) for usage in usages],
        [round(usage.cpu_peak * CPU_STEPS) for usage in usages],
        [round(usage.mem_bytes / MEMORY_UNIT_BYTES) for usage in usages],
        [round(usage.mem_peak_bytes / MEMORY_UNIT_BYTES) for usage in usages],
    )
    return PackedPeriod(period.from_ms, period.to_ms, zlib.compress(msgspec.msgpack.encode(columns)))


def unpack(packed: PackedPeriod, keys: Iterable[str]) -> Period:
    """Decodes the usage of the services named in `keys` from a stored period. Raises ValueError for invalid data."""
    services = {}
    try:
        encoded = zlib.decompressobj().decompress(packed.columns, UNPACKED_MAX_BYTES)
        columns = msgspec.msgpack.decode(encoded, type=_Columns)
        for key in set(keys).intersection(columns.keys):
            index = columns.keys.index(key)
            services[key] = ServiceUsage(
                columns.seconds[index],
                columns.cpu[index] / CPU_STEPS,
                columns.cpu_peak[index] / CPU_STEPS,
                columns.memory[index] * MEMORY_UNIT_BYTES,
                columns.memory_peak[index] * MEMORY_UNIT_BYTES,
            )
    except (zlib.error, msgspec.DecodeError, IndexError) as error:
        raise ValueError(f"invalid usage of services: {error}") from error
    return Period(packed.from_ms, packed.to_ms, services)
