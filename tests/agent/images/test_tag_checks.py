"""Tests the stored checks of tags, and the states that follow from them."""

import pytest

from agent.images.running import RunningImage
from agent.images.tag_checks import RETENTION_MS, STALE_MS, TagCheck, image_state, load_checks, store_checks

IMAGE = RunningImage(socket="", is_podman=False, name="app", image="app", image_id="old", digests=("1", "2"))
MOVED = TagCheck(0, "3", seen_ids=("old",))
IDENTICAL = TagCheck(0, "3", identical_ids=("old",))
FAILED = TagCheck(0, error="down")


@pytest.mark.parametrize(
    ("checks", "state"),
    [
        pytest.param([], "unknown", id="never checked"),
        pytest.param([TagCheck(0, "2")], "current", id="any digest may match"),
        pytest.param([MOVED], "pending", id="moved"),
        pytest.param([TagCheck(0, "3", seen_ids=("other",))], "unknown", id="may be newer than the check"),
        pytest.param([MOVED, TagCheck(0, "3", seen_ids=("new",))], "pending", id="rolled back"),
        pytest.param([TagCheck(0, "2"), FAILED], "unknown", id="error after a success"),
        pytest.param([IDENTICAL, FAILED, MOVED], "current", id="identical on this architecture"),
        pytest.param([MOVED, IDENTICAL, TagCheck(0, "4")], "pending", id="identical, and moved again"),
        pytest.param([TagCheck(-STALE_MS - 1, "2")], "unknown", id="stale"),
        pytest.param([TagCheck(STALE_MS, "2")], "unknown", id="clock went back"),
    ],
)
def test_state_follows_from_the_stored_checks(tmp_path, checks, state):
    for check in checks:
        store_checks(tmp_path, {"app": check})
    assert image_state(IMAGE, load_checks(tmp_path).get("app"), 0)[0] == state


def test_damaged_file_and_unused_tags_are_dropped(tmp_path):
    (tmp_path / "tags.json").write_bytes(b'{"\xff')
    store_checks(tmp_path, {"unused": MOVED})
    store_checks(tmp_path, {"app": TagCheck(RETENTION_MS, "1")})
    assert list(load_checks(tmp_path)) == ["app"]
