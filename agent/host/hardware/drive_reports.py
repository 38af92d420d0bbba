"""Reads the output of `smartctl --json`, and judges a drive by its own verdict and by counts that grow. Pure.

The exit status of smartctl is a set of bits, of which most tell of a drive's past, so only the report counts. Raw values of
other attributes than these mean something else for each maker."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from agent.host.hardware.readings import DAY_MS, Count, Device, Drive, Verdict
from agent.host.temperature import PLAUSIBLE_C
from agent.process.host_text import host_json
from discovery.wording import span_text

TEXT_CHARS = 160
VIRTUAL = re.compile(
    r"QEMU|VBOX|VMware|Virtual|VirtIO|Msft|Xen|BHYVE|Amazon E|Google|PersistentDisk|nvme_card|ORACLE +BlockVolume"
    r"|Linode|LIO-ORG|iSCSI|scsi_debug|Alibaba Cloud|^(HC|DO|SCW) +(Volume|b_ssd|sbs)",
    re.IGNORECASE,
)
"""Makers and models of disks that a hypervisor or a server makes up."""
_ASLEEP = re.compile(r"Device is in .*(STANDBY|LOW POWER)", re.IGNORECASE)
_UNANSWERED = "Device is in SLEEP"
"""smartctl says this whenever its question for the power mode has failed."""
_ATTRIBUTES = {
    5: ("Realloc|Retired", "replaced sectors"),
    187: ("Uncorrect", "uncorrectable errors"),
    197: ("Pending_Sector", "pending sectors"),
    198: ("Uncorrect", "unreadable sectors"),
}
"""Counted attributes of ATA by their id, with a part of their name: some makers use the id for something else."""
_UNREADABLE = ("pending sectors", "unreadable sectors")
"""Counts of sectors whose data is lost now. They fall when the sectors are overwritten."""
_LIFE_LEFT = re.compile("Wear_Leveling_Count|Media_Wearout_Indicator|SSD_Life_Left|Percent_Lifetime_Remain")
"""Attributes of SSDs whose value falls from 100."""
_TOO_HOT, _UNRELIABLE = "its temperature is beyond its limit", "it is no longer reliable"
_OWN_VERDICT = "the drive itself reports a failure"
_NVME_WARNINGS = (
    "its spare blocks are nearly used up",
    _TOO_HOT,
    _UNRELIABLE,
    "it has become read-only",
    "the backup of its cache has failed",
)
"""Bits of the critical warning, lowest first."""


class _Message(Struct):
    string: str = ""
    severity: str = ""


class _Program(Struct):
    messages: list[_Message] = []


class Found(Struct, frozen=True):
    """A drive in the output of `smartctl --scan`."""

    name: str
    info_name: str = ""
    type: str = ""

    @property
    def label(self) -> str:
        """Its name; behind a RAID controller several drives have one device."""
        return self.name if "," not in self.type else f"{self.name} [{self.type}]"


class _Raw(Struct):
    value: int = 0
    string: str = ""


class _Attribute(Struct):
    id: int
    name: str = ""
    value: int = -1
    when_failed: str = ""
    raw: _Raw = msgspec.field(default_factory=_Raw)


class _Attributes(Struct):
    table: list[_Attribute] = []


class _Status(Struct):
    passed: bool | None = None


class _Temperature(Struct):
    current: float | None = None


class _NvmeLog(Struct):
    critical_warning: int = 0
    media_errors: int | None = None
    percentage_used: int | None = None


class _ScsiErrors(Struct):
    total_uncorrected_errors: int = 0


class SmartReport(Struct):
    """The keys of smartctl's output that are used."""

    smartctl: _Program = msgspec.field(default_factory=_Program)
    devices: list[Found] = []
    model_name: str | None = None
    scsi_model_name: str | None = None
    serial_number: str | None = None
    rotation_rate: int | None = None
    smart_status: _Status = msgspec.field(default_factory=_Status)
    temperature: _Temperature = msgspec.field(default_factory=_Temperature)
    ata_smart_attributes: _Attributes = msgspec.field(default_factory=_Attributes)
    nvme_smart_health_information_log: _NvmeLog = msgspec.field(default_factory=_NvmeLog)
    scsi_grown_defect_list: int | None = None
    scsi_error_counter_log: dict[str, _ScsiErrors] = {}

    @property
    def model(self) -> str | None:
        return (self.model_name or self.scsi_model_name or "")[:TEXT_CHARS] or None

    @property
    def is_asleep(self) -> bool:
        return self.smart_status.passed is None and any(
            _ASLEEP.search(m.string) for m in self.smartctl.messages
        )

    @property
    def error(self) -> str:
        if any(_UNANSWERED in m.string for m in self.smartctl.messages):
            return "the drive doesn't report its power mode"
        return next((m.string for m in self.smartctl.messages if m.severity == "error"), "")[:TEXT_CHARS]

    @property
    def wear(self) -> int | None:
        """Percentage of its rated life that is used."""
        table = self.ata_smart_attributes.table
        of_sata = (
            100 - each.value for each in table if _LIFE_LEFT.search(each.name) and 0 <= each.value <= 100
        )
        used = next(of_sata, self.nvme_smart_health_information_log.percentage_used)
        return used if 0 <= (used or 0) <= 255 else None


class Unreadable(Exception):
    """Raised if a program gave nothing that can be judged. Its text is the reason, for people."""


def parse_report(output: bytes) -> SmartReport:
    """Returns the report in smartctl's output. Raises Unreadable."""
    try:
        return msgspec.convert(host_json(output), SmartReport)
    except (ValueError, msgspec.ValidationError):
        too_old = b"UNRECOGNIZED OPTION" in output
        raise Unreadable(
            "smartctl is too old; install smartmontools 7.0 or later"
            if too_old
            else "smartctl's output can't be read"
        ) from None


def _counts(report: SmartReport) -> Iterator[tuple[str, int]]:
    for attribute in report.ata_smart_attributes.table:
        pattern, word = _ATTRIBUTES.get(attribute.id, ("", ""))
        if word and re.search(pattern, attribute.name):
            # Some drives pack more figures into the value; smartctl then prints `0 (2000 0)` or `0/0`.
            packed = re.match(r"(\d{1,15})[ /]", attribute.raw.string)
            yield word, int(packed[1]) if packed else attribute.raw.value
    if (errors := report.nvme_smart_health_information_log.media_errors) is not None:
        yield "media errors", errors
    if report.scsi_grown_defect_list is not None:
        yield "grown defects", report.scsi_grown_defect_list
    if report.scsi_error_counter_log:
        yield (
            "uncorrectable errors",
            sum(each.total_uncorrected_errors for each in report.scsi_error_counter_log.values()),
        )


def drive_of(name: str, report: SmartReport, now_ms: int) -> Drive:
    """Returns the figures in a report, without a past."""
    log, celsius = report.nvme_smart_health_information_log, report.temperature.current
    complaints = [text for bit, text in enumerate(_NVME_WARNINGS) if log.critical_warning >> bit & 1]
    failed = (each.name[:40] for each in report.ata_smart_attributes.table if each.when_failed == "now")
    return Drive(
        name,
        now_ms,
        report.model,
        (report.serial_number or "")[:TEXT_CHARS] or None,
        report.smart_status.passed,
        (*complaints, *(f"{attribute} is below its limit" for attribute in failed))[:4],
        {word: Count(value) for word, value in _counts(report) if 0 <= value < 2**63},
        celsius if celsius and PLAUSIBLE_C[0] < celsius < PLAUSIBLE_C[1] else None,
        report.wear,
        is_solid=report.rotation_rate == 0,
    )


def earlier_of(drive: Drive, known: Sequence[Drive]) -> Drive | None:
    """Returns the last figures of the same drive. A reboot may have given it another name, and its name to another drive."""
    same = [each for each in known if (each.model, each.serial) == (drive.model, drive.serial)]
    by_serial = same[0] if len(same) == 1 and drive.serial else None
    return next((each for each in same if each.name == drive.name), by_serial)


def with_past(drive: Drive, earlier: Drive | None) -> Drive:
    """Returns a drive whose counts tell if they have grown. A count that is seen for the first time has not."""
    counts = dict(earlier.counts if earlier else {})
    for word, now in drive.counts.items():
        counts[word] = counts.get(word, now).then(now.value, drive.at_ms, DAY_MS)
    return replace(drive, counts=counts)


class _Judgement(NamedTuple):
    state: Verdict
    reasons: list[str]


def _judge(drive: Drive, now_ms: int) -> _Judgement:
    grown = {word: count for word, count in drive.counts.items() if count.growth(now_ms, DAY_MS)}
    growth = [
        f"{word} grew from {count.before:,} to {count.value:,} within {span_text(DAY_MS)}"
        for word, count in grown.items()
    ]
    unreadable = [count for word, count in drive.counts.items() if word in _UNREADABLE and count.value]
    steady = [
        f"{count.value:,} {word.removesuffix('s') if count.value == 1 else word}"
        for word, count in drive.counts.items()
        if count.value and word not in grown
    ]
    steady += [f"{drive.wear} % of its rated life used"] if drive.wear else []
    # smartctl calls both a failure. But heat passes, and a drive may work for years past its rated writes.
    is_worn = _UNRELIABLE in drive.complaints and (drive.wear or 0) >= 100
    mild = {_TOO_HOT: _TOO_HOT} | ({_UNRELIABLE: "it is past its rated writes"} if is_worn else {})
    warnings = [mild[each] for each in drive.complaints if each in mild]
    if drive.passed is False and not 0 < len(warnings) == len(drive.complaints):
        return _Judgement("failing", [_OWN_VERDICT, *growth, *steady, *drive.complaints])
    if growth or any(count.grew_at_ms for count in unreadable):
        return _Judgement("failing", [*growth, *steady])
    if warnings or unreadable:
        return _Judgement("warning", [*warnings, *steady])
    if drive.passed is None:
        why = "no health status: SMART is off, or its controller or enclosure doesn't pass it on"
        return _Judgement("unknown", [why, *steady])
    return _Judgement("ok", steady)


def device_of(drive: Drive, now_ms: int, remark: str = "") -> Device:
    """Returns the verdict on a drive. A `remark` says why its figures are old; its temperature is left out then."""
    state, reasons = _judge(drive, now_ms)
    reason = "; ".join(filter(None, (*reasons, remark))) or None
    celsius = None if remark else drive.temperature
    faults = ("own verdict",) * (_OWN_VERDICT in reasons)
    has_lapsed = any(each.grew_at_ms and each.value > each.before for each in drive.counts.values())
    lapse = "no new errors for a day" if has_lapsed and state != "failing" else None
    return Device(
        "drive",
        drive.name,
        state,
        reason,
        celsius,
        drive.model,
        drive.serial,
        drive.at_ms,
        faults=faults,
        lapse=lapse,
    )
