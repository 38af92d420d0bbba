"""Tests the wrapper of the ssh master with fake processes and signals."""

import signal
import subprocess
from pathlib import Path
from unittest.mock import Mock, call

import psutil
import pytest

from tui.deploy.ssh import ssh_process


@pytest.fixture
def system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Returns one fake for all modules through which the wrapper reaches the system."""
    system = Mock(SIGTERM=signal.SIGTERM, TimeoutExpired=subprocess.TimeoutExpired, Error=psutil.Error)
    system.argv = ["wrapper", str(tmp_path), "ssh", "-N"]
    system.Popen.return_value.returncode = 255
    system.Process().children.return_value = []
    for module in ("ctypes", "os", "psutil", "shutil", "signal", "subprocess", "sys"):
        monkeypatch.setattr(ssh_process, module, system)
    return system


def test_wrapper_watches_its_parent_and_returns_the_status_of_ssh(system: Mock) -> None:
    assert ssh_process.main() == 255
    system.Popen.assert_called_once_with(["ssh", "-N"], stdin=system.DEVNULL)
    assert system.CDLL().prctl.call_args_list == [call(1, signal.SIGHUP), call(36, 1)]
    system.rmtree.assert_not_called()


@pytest.mark.parametrize(
    ("number", "parent", "deletes"),
    [(signal.SIGTERM, 7, False), (signal.SIGTERM, 1, True), (signal.SIGHUP, 7, True)],
)
def test_signal_stops_ssh_and_only_an_orphan_deletes_the_folder(
    system: Mock, tmp_path: Path, number: int, parent: int, deletes: bool
) -> None:
    handlers = {}
    system.signal = handlers.__setitem__
    system.getppid.side_effect = [7, parent]
    ssh = system.Popen.return_value

    def deliver_twice() -> None:
        ssh.wait.side_effect = None
        with pytest.raises(ssh_process.Ended) as first:
            handlers[number](number, None)
        handlers[number](number, None)
        system.repeat_was_ignored()
        raise first.value

    ssh.wait.side_effect = deliver_twice
    ssh_process.main()
    assert system.repeat_was_ignored.called
    assert ssh.method_calls == [call.wait(), call.terminate(), call.wait()]
    assert set(handlers.values()) == {system.SIG_IGN}
    assert system.rmtree.call_args_list == ([call(str(tmp_path), ignore_errors=True)] if deletes else [])


def test_background_master_is_asked_to_exit_after_its_last_session(system: Mock) -> None:
    titles = [psutil.NoSuchProcess(7), ["other"], ["ssh:", "/a b", "[mux]", ""]]
    system.Process().children.return_value = [Mock(cmdline=Mock(side_effect=[title])) for title in titles]
    system.run.side_effect = subprocess.TimeoutExpired("ssh", 5)
    ssh_process.main()
    (stop,) = system.run.call_args_list
    assert stop.args == (["ssh", "-F", "/dev/null", "-O", "stop", "-S", "/a b", "--", "localhost"],)
    assert stop.kwargs["timeout"] == ssh_process.STOP_TIMEOUT_S
