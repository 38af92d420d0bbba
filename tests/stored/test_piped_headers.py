"""Tests that piped tables keep the columns of 0.5.0 and later releases in place. New columns go last."""

from collections.abc import Iterator

import pytest

from tests.fleet.harness import Fleet
from tests.fleet.stand_in_apt import StandInApt
from tests.stored.piped_headers import TABLE_COMMANDS, piped_headers
from tests.stored.surface import declared_columns
from tests.stored.test_released_homes import RELEASED, unpack_home
from tests.waiting import wait_until

pytestmark = pytest.mark.main_path

VERSIONS = [version for version, surface in RELEASED.items() if "columns" in surface]
TABLES = [(version, command) for version in VERSIONS for command in RELEASED[version]["columns"]]


@pytest.mark.parametrize(("version", "command"), TABLES)
def test_declared_columns_start_with_the_released_ones(version: str, command: str) -> None:
    released = RELEASED[version]["columns"][command]
    current = declared_columns()[command]
    assert current["titles"][: len(released["titles"])] == released["titles"]
    for title in released["titles"]:
        assert (title in current["optional"]) == (title in released["optional"]), title


@pytest.fixture(
    scope="module",
    params=[*(pytest.param(older, marks=pytest.mark.slow) for older in VERSIONS[:-1]), VERSIONS[-1]],
)
def stored_version(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def stored_fleet(stored_version: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    """Runs the stored node. Creates a new job, order and failure, because the stored ones expire."""
    folder = tmp_path_factory.mktemp("headers")
    apt = StandInApt(folder / "apt")
    apt.offer(2)
    with Fleet(unpack_home(stored_version, folder), **apt.env) as fleet:
        fleet.agent("n1", mesh="lab").start().wait("node.ready")
        for command in ("uncordon n1", "run --rolling --settle 0 n1 -- true", "drain away --when-back"):
            done = fleet.qd(*command.split())
            assert done.returncode == 0, done.stderr
        fleet.qd("restart", "n1/tired")
        yield fleet


@pytest.mark.fleet
@pytest.mark.parametrize("command", TABLE_COMMANDS)
def test_piped_header_starts_with_the_released_columns(
    stored_version: str, stored_fleet: Fleet, command: str
) -> None:
    def qd(*arguments: str) -> str:
        return stored_fleet.qd(*arguments).stdout

    headers = wait_until(lambda: piped_headers(command, qd), f"`qd {command}` prints a table")

    surface = RELEASED[stored_version]
    # These depend on the rows. The test of the declared columns pins their positions.
    optional = surface["columns"].get(command, {}).get("optional", [])
    for released, current in zip(surface["headers"][command], headers, strict=True):
        expected = [title for title in released if title not in optional]
        printed = [title for title in current if title not in optional]
        assert printed[: len(expected)] == expected
