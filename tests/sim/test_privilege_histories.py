"""Plays seeded histories of conversions, restarts and grants, and checks which monitoring gaps count as lost."""

from agent.host.access_history import FACT, FORMER_SOURCES_MAX, AccessHistory
from agent.protocol.reading import Reading
from agent.rpc.doctor.unwatched import source_rows
from tests.agent.host.disks.test_disk_watch import Facts

SOURCES = ("docker", "libvirt", "/srv/data")
MODES = ((0, ""), (1000, ""), (0, "read_only"), (998, "read_only"))


def test_denied_source_is_lost_only_if_read_since_the_last_conversion(rng):
    facts = Facts()
    mode = None
    granted = set()
    for step in ["convert", *rng.choices(["convert", "restart", "toggle", "toggle", "toggle"], k=2000)]:
        if step == "convert":
            mode = rng.choice([other for other in MODES if other != mode])
            granted = set(rng.sample(SOURCES, rng.randrange(4)))
            read_in_mode = set()
        else:
            granted ^= {rng.choice(SOURCES)}
        if step != "toggle":
            if "read_only" not in mode:
                read_in_mode = set()
            history = AccessHistory(facts, *mode)
            readings = [Reading(name, None) for name in SOURCES]

        for reading in readings:
            with reading.attempt():
                if reading.source not in granted:
                    raise PermissionError("denied")
                reading.succeed(None)
        history.record(reading.source for reading in readings if reading.age_ms is not None)
        read_in_mode |= granted

        rows = source_rows(history.classify(gap for each in readings for gap in each.unread()), ())
        expected = {name: name in read_in_mode for name in SOURCES if name not in granted}
        assert {row.subject: row.lost for row in rows} == expected


def test_temporary_mounts_do_not_pile_up():
    facts = Facts()
    history = AccessHistory(facts, 998, "read_only")
    for number in range(2 * FORMER_SOURCES_MAX):
        history.record(["docker", f"/mnt/{number}"])
    assert len(facts[FACT].names) == FORMER_SOURCES_MAX + 2
