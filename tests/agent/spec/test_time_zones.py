"""Time zones come from the `tzdata` package, whatever the host's own database says."""

import zoneinfo
from importlib.resources import files

import pytest

from agent.spec.daily_hours import local_minute
from agent.spec.schedule import check_timezone, local_text, next_time
from agent.spec.time_zones import load_zone

HOUR_MS = 3_600_000


@pytest.fixture
def outdated_host(tmp_path):
    """Gives the host a database in which Tokyo is on UTC, and which has a zone of its own."""
    (tmp_path / "Asia").mkdir()
    for name in ("Asia/Tokyo", "Asia/Local", "localtime"):
        (tmp_path / name).write_bytes(files("tzdata").joinpath("zoneinfo/UTC").read_bytes())
    zoneinfo.reset_tzpath([tmp_path])
    zoneinfo.ZoneInfo.clear_cache()
    load_zone.cache_clear()
    yield
    zoneinfo.reset_tzpath()
    zoneinfo.ZoneInfo.clear_cache()


@pytest.mark.parametrize("name", ["Asia/Tokyo", "posix/Asia/Tokyo", "Etc/GMT-9"])
def test_schedules_and_hours_ignore_the_database_of_the_host(outdated_host, name):
    assert next_time("0 12 * * *", name, 0) == 3 * HOUR_MS
    assert local_minute(0, name) == 9 * 60
    assert local_text(0, name).startswith("Thu 1970-01-01 09:00")


@pytest.mark.parametrize(
    "name", ["Asia/Local", "localtime", "posixrules", "Asia", "leapseconds", "../zoneinfo/UTC", "/UTC", ""]
)
def test_name_that_is_no_bundled_zone_is_refused(outdated_host, name):
    with pytest.raises(ValueError, match="unknown time zone"):
        check_timezone(name)
