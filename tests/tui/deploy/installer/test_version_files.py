"""Tests the files of a version that is unpacked on a fake host."""

import errno
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.tui.deploy.fake_host import NEW, OLD, FakeHost, OrderFailed, archive, packed, write
from tests.tui.deploy.installer.test_on_host import SITE
from tui.deploy.installer import version_files


@pytest.mark.parametrize("ca_file", ["", "/etc/ca.pem"])
def test_version_is_an_isolated_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ca_file: str
) -> None:
    monkeypatch.setattr(version_files, "fallback_ca_file", lambda python: ca_file)
    host = FakeHost(tmp_path)
    host.put(OLD)
    version = host.code / "versions" / OLD
    assert (
        version / "pyvenv.cfg"
    ).read_text() == f"home = {host.python.parent}\ninclude-system-site-packages = false\n"
    assert (version / "bin/python").readlink() == (version / "bin/python3").readlink() == host.python
    program = (version / "bin/qd").read_text()
    assert f"{host.code}/current/bin/python3" in program and program.endswith("sys.exit(main())\n")
    customize = version / SITE / "sitecustomize.py"
    assert customize.exists() == bool(ca_file)
    if ca_file:
        assert 'setdefault("SSL_CERT_FILE", "/etc/ca.pem")' in customize.read_text()


def test_programs_get_their_selinux_labels_before_the_version_can_be_used(tmp_path: Path) -> None:
    host = FakeHost(tmp_path)
    host.put(OLD)
    assert host.code / "versions" / f".{OLD}" / "bin/qd" in host.labelled


def test_host_without_restorecon_gets_the_version(tmp_path: Path) -> None:
    host = FakeHost(tmp_path)
    host.failures["restorecon"] = FileNotFoundError()
    host.put(OLD)
    assert host.versions == [OLD]


def test_libraries_are_copied_without_hard_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    host = FakeHost(tmp_path).deploy()
    monkeypatch.setattr("os.link", Mock(side_effect=PermissionError))
    host.put(NEW, archive(with_libraries=False), shared_libraries="libs")
    assert (host.code / "versions" / NEW / SITE / "dep/lib.py").read_text() == "library"


def test_host_compiles_only_a_version_that_comes_without_bytecode(tmp_path: Path) -> None:
    host = FakeHost(tmp_path).deploy()
    host.put(NEW)
    assert host.commands == []
    host.put("9-c", packed({"own.py": ""}), shared_libraries="libs")
    assert host.commands == [".9-c: tui.deploy.compile_code"]


@pytest.mark.parametrize("name", ["../outside", "/outside"])
def test_file_outside_the_packages_is_refused(tmp_path: Path, name: str) -> None:
    host = FakeHost(tmp_path)
    with pytest.raises(OrderFailed, match="not a file of a package"):
        host.put(OLD, packed({name: ""}))
    assert host.versions == []


def test_failed_first_upload_keeps_the_python_of_the_installer(tmp_path: Path) -> None:
    host = FakeHost(tmp_path)
    host.upload_python("first")
    host.failures[f"rename .{OLD}"] = OSError(errno.ENOSPC, "full")
    with pytest.raises(OrderFailed, match="full"):
        host.put(OLD)
    assert host.python.exists() and host.versions == []


def test_version_stays_on_a_full_disk_until_its_rollback_has_finished(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda path: Mock(free=0))
    file = write(tmp_path / "versions" / NEW / "own.py")
    install = Mock(code=tmp_path, order={"version": NEW}, trial_file=write(tmp_path / "trial.json"))
    version_files.make_room(install)
    assert file.exists()
    install.trial_file.unlink()
    version_files.make_room(install)
    assert not file.exists()


@pytest.mark.parametrize(("length", "uses_shell"), [(120, False), (121, True)])
def test_long_interpreter_path_goes_through_the_shell(length: int, uses_shell: bool) -> None:
    assert version_files.shebang(Path("/".ljust(length, "a"))).startswith("#!/bin/sh\n") == uses_shell
