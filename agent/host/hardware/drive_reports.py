"""Parses `smartctl --json`, and evaluates a drive from its SMART status and growing error counters. Pure.

smartctl's exit status is ignored, because most of its bits describe past events. Only a few attributes are used,
because the raw values of the others are vendor-specific.
"""

import re
from collections.abc import Iterator, Sequence

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from agent.host.hardware.readings import Count, Device, Drive, HealthState
from agent.host.temperature import PLAUSIBLE_C
from agent.text.host_json import host_json
from discovery.time_units import DAY_MS
from discovery.wording import span_text

TEXT_CHARS = 160
VIRTUAL = re.compile(
    r"QEMU|VBOX|VMware|Virtual|VirtIO|Msft|Xen|BHYVE|Amazon E|Google|PersistentDisk|nvme_card|ORACLE +BlockVolume"
    r"|Linode|LIO-ORG|iSCSI|scsi_debug|Alibaba Cloud|^(HC|DO|SCW) +(Volume|b_ssd|sbs)",
    re.IGNORECASE,
)
"""Matches the vendor or model of virtual and network-attached disks."""
_ASLEEP = re.compile(r"Device is in .*(STANDBY|LOW POWER)", re.IGNORECASE)
_POWER_MODE_UNKNOWN = "Device is in SLEEP"
"""The message that smartctl prints whenever its query of the power mode fails."""
_ATTRIBUTES = {
    5: ("Realloc|Retired", "replaced sectors"),
    187: ("Uncorrect", "uncorrectable errors"),
    197: ("Pending_Sector", "pending sectors"),
    198: ("Uncorrect", "unreadable sectors"),
}
"""The (name pattern, label) of each ATA error counter, by id. The name is checked because some vendors reuse ids."""
_UNREADABLE = ("pending sectors", "unreadable sectors")
"""Labels of the counters of currently unreadable sectors. These counters fall when the sectors are overwritten."""
_LIFE_LEFT = re.compile("Wear_Leveling_Count|Media_Wearout_Indicator|SSD_Life_Left|Percent_Lifetime_Remain")
"""Matches the SSD attributes that give the remaining life as a value that falls from 100."""
_TOO_HOT = "its temperature is beyond its limit"
_UNRELIABLE = "it is no longer reliable"
_NVME_WARNINGS = (
    "its spare blocks are nearly used up",
    _TOO_HOT,
    _UNRELIABLE,
    "it has become read-only",
    "the backup of its cache has failed",
)
"""The meaning of each bit of NVMe's `critical_warning` field, lowest bit first."""


class _Message(Struct):
    string: str = ""
    severity: str = ""


class _Program(Struct):
    messages: list[_Message] = []


class ScannedDrive(Struct, frozen=True):
    """A drive in the output of `smartctl --scan`."""

    name: str
    info_name: str = ""
    type: str = ""

    @property
    def label(self) -> str:
        """The drive's display name, such as `/dev/sda` or `/dev/bus/0 [megaraid,1]`.

        Drives behind a RAID controller share one device path, so their smartctl device type is appended.
        """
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
    devices: list[ScannedDrive] = []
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
        if any(_POWER_MODE_UNKNOWN in m.string for m in self.smartctl.messages):
            return "the drive doesn't report its power mode"
        return next((m.string for m in self.smartctl.messages if m.severity == "error"), "")[:TEXT_CHARS]

    @property
    def wear(self) -> int | None:
        """Percentage of the SSD's rated life that is used, or None if unknown."""
        table = self.ata_smart_attributes.table
        sata_wear = (
            100 - each.value for each in table if _LIFE_LEFT.search(each.name) and 0 <= each.value <= 100
        )
        used = next(sata_wear, self.nvme_smart_health_information_log.percentage_used)
        return used if 0 <= (used or 0) <= 255 else None


class Unreadable(Exception):
    """Raised if a tool such as smartctl produces no usable output. The message is shown to the operator."""


def parse_report(output: bytes) -> SmartReport:
    """Decodes smartctl's JSON output. Raises Unreadable if the output is invalid."""
    try:
        return msgspec.convert(host_json(output), SmartReport)
    except ValueError, msgspec.ValidationError:
        if b"UNRECOGNIZED OPTION" in output:
            raise Unreadable("smartctl is too old; install smartmontools 7.0 or later") from None
        raise Unreadable("smartctl's output can't be read") from None


def _error_counters(report: SmartReport) -> Iterator[tuple[str, int]]:
    """Yields (label, value) for each ATA, NVMe or SCSI error counter in the report."""
    for attribute in report.ata_smart_attributes.table:
        pattern, label = _ATTRIBUTES.get(attribute.id, ("", ""))
        if label and re.search(pattern, attribute.name):
            # Some drives pack several numbers into the value; smartctl then prints `0 (2000 0)` or `0/0`.
            packed = re.match(r"(\d{1,15})[ /]", attribute.raw.string)
            yield label, int(packed[1]) if packed else attribute.raw.value
    errors = report.nvme_smart_health_information_log.media_errors
    if errors is not None:
        yield "media errors", errors
    if report.scsi_grown_defect_list is not None:
        yield "grown defects", report.scsi_grown_defect_list
    if report.scsi_error_counter_log:
        yield (
            "uncorrectable errors",
            sum(each.total_uncorrected_errors for each in report.scsi_error_counter_log.values()),
        )


def drive_from_report(name: str, report: SmartReport, now_ms: int) -> Drive:
    """Converts a smartctl report into a Drive whose counters have no history yet."""
    log = report.nvme_smart_health_information_log
    celsius = report.temperature.current
    complaints = [text for bit, text in enumerate(_NVME_WARNINGS) if log.critical_warning >> bit & 1]
    failed = (each.name[:40] for each in report.ata_smart_attributes.table if each.when_failed == "now")
    return Drive(
        name=name,
        at_ms=now_ms,
        model=report.model,
        serial=(report.serial_number or "")[:TEXT_CHARS] or None,
        passed=report.smart_status.passed,
        complaints=(*complaints, *(f"{attribute} is below its limit" for attribute in failed))[:4],
        counts={label: Count(value) for label, value in _error_counters(report) if 0 <= value < 2**63},
        temperature=celsius if celsius and PLAUSIBLE_C[0] < celsius < PLAUSIBLE_C[1] else None,
        wear=report.wear,
        is_solid=report.rotation_rate == 0,
    )


def find_previous(drive: Drive, known: Sequence[Drive]) -> Drive | None:
    """Returns the previous record of the same drive. Matches by model and serial, because a reboot can swap names."""
    same = [each for each in known if (each.model, each.serial) == (drive.model, drive.serial)]
    by_serial = same[0] if len(same) == 1 and drive.serial else None
    return next((each for each in same if each.name == drive.name), by_serial)


def with_history(drive: Drive, earlier: Drive | None) -> Drive:
    """Returns the drive with the growth of its error counters since `earlier`. A new counter doesn't count as growth."""
    counts = dict(earlier.counts if earlier else {})
    for label, count in drive.counts.items():
        counts[label] = counts.get(label, count).advance(count.value, drive.at_ms, DAY_MS)
    return replace(drive, counts=counts)


def _describe_counters(drive: Drive, now_ms: int) -> tuple[list[str], list[str]]:
    """Returns (texts for the counters that grew within a day, texts for the other non-zero counters and for wear)."""
    growth = []
    steady = []
    for label, count in drive.counts.items():
        if count.growth(now_ms, DAY_MS):
            growth.append(f"{label} grew from {count.before:,} to {count.value:,} within {span_text(DAY_MS)}")
        elif count.value:
            noun = label.removesuffix("s") if count.value == 1 else label
            steady.append(f"{count.value:,} {noun}")
    if drive.wear:
        steady.append(f"{drive.wear} % of its rated life used")
    return growth, steady


def _heat_and_wear_warnings(drive: Drive) -> list[str]:
    """Returns a warning for each of a drive's SMART failures that is only due to heat or wear."""
    # smartctl reports heat and wear as failures. But heat passes, and a drive may work for years past its rated writes.
    warnings = []
    for complaint in drive.complaints:
        if complaint == _TOO_HOT:
            warnings.append(_TOO_HOT)
        elif complaint == _UNRELIABLE and (drive.wear or 0) >= 100:
            warnings.append("it is past its rated writes")
    return warnings


def _reports_failure(drive: Drive) -> bool:
    """Returns True if a drive has failed its SMART self-assessment, and not only because of heat or wear."""
    warnings = _heat_and_wear_warnings(drive)
    # `complaints` has the drive's reasons for failing its self-assessment.
    has_only_warnings = bool(warnings) and len(warnings) == len(drive.complaints)
    return drive.passed is False and not has_only_warnings


def _evaluate_health(drive: Drive, now_ms: int) -> tuple[HealthState, list[str]]:
    """Returns (health state, reasons) for a drive's SMART data.

    The drive is failing if its SMART self-assessment failed, or if its error counters are growing. Heat, wear, and
    unreadable sectors that were never seen to increase only cause a warning.
    """
    # Descriptions of the error counters that grew within a day, and of the unchanged ones.
    growth, steady = _describe_counters(drive, now_ms)
    unreadable = [count for label, count in drive.counts.items() if label in _UNREADABLE and count.value]

    warnings = _heat_and_wear_warnings(drive)

    if _reports_failure(drive):
        return "failing", ["the drive itself reports a failure", *growth, *steady, *drive.complaints]
    if growth or any(count.grew_at_ms for count in unreadable):
        return "failing", [*growth, *steady]
    if warnings or unreadable:
        return "warning", [*warnings, *steady]
    if drive.passed is None:
        reason = "no health status: SMART is off, or its controller or enclosure doesn't pass it on"
        return "unknown", [reason, *steady]
    return "ok", steady


def evaluate_drive(drive: Drive, now_ms: int, remark: str = "") -> Device:
    """Evaluates a drive's health. `remark` explains why the data is stale; if it is set, the temperature is omitted."""
    state, reasons = _evaluate_health(drive, now_ms)
    reason = "; ".join(filter(None, (*reasons, remark))) or None
    celsius = None if remark else drive.temperature
    faults = ("own verdict",) if _reports_failure(drive) else ()
    has_ever_grown = any(each.grew_at_ms and each.value > each.before for each in drive.counts.values())
    lapse = "no new errors for a day" if has_ever_grown and state != "failing" else None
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
