"""Each change that the kernel reports counts as activity once."""

from agent.system.files.inotify import FileWatcher
from agent.system.runtime import activity


def test_unread_change_counts_once_and_a_later_one_again(tmp_path):
    watcher = FileWatcher()
    assert watcher.watch([str(tmp_path)])
    activity.has_occurred()
    for name in ("first", "second"):
        (tmp_path / name).touch()
        assert activity.has_occurred()
        assert not activity.has_occurred()
    assert watcher.has_changed()


def test_noted_activity_counts_once():
    activity.note()
    assert activity.has_occurred()
    assert not activity.has_occurred()
