"""Tests of the bundle for a host, built from small fake packages. No installer runs."""

import json
import os
import subprocess
import sys
import zipfile
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from agent.system.home import Home
from discovery.errors import LocalError
from tests.tui.deploy.test_deploy import wheel
from tui.deploy import compile_code
from tui.deploy.bundle import packages
from tui.deploy.bundle.packages import ARCHIVES_KEPT, Bundle, bundle_for, collect_packages, this_machine
from tui.deploy.bundle.platform import Platform
from tui.deploy.installer.version_files import _read_files

ARM = Platform((3, 13), "aarch64", ("glibc", 2, 36))
ANY = "py3-none-any"


@pytest.fixture(autouse=True)
def installer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Makes `site` the only installation, and returns the fake that runs in place of pip or uv."""
    run = Mock(return_value=SimpleNamespace(returncode=0, stderr="a warning"))
    interpreter = SimpleNamespace(
        path=[str(tmp_path / "site")], executable=str(tmp_path / "python"), version_info=sys.version_info
    )
    monkeypatch.setattr(packages, "sys", interpreter)
    monkeypatch.setattr(
        packages, "subprocess", SimpleNamespace(run=run, TimeoutExpired=subprocess.TimeoutExpired)
    )
    monkeypatch.setattr(packages, "this_machine", lambda: replace(ARM, arch="x86_64"))
    monkeypatch.setitem(sys.modules, "pip", SimpleNamespace(__spec__=object()))
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    wheel(tmp_path, "quarterdeck-0.9.0", ANY, "one>=1")
    return run


def install(root: Path, name: str, *files: str, tag: str = ANY, requires: str = "") -> None:
    info = f"{name}-1.5.dist-info"
    metadata = f"Name: {name}\nVersion: 1.5\n" + (f"Requires-Dist: {requires}\n" if requires else "")
    contents = dict.fromkeys(files, "") | {f"{info}/METADATA": metadata, f"{info}/WHEEL": f"Tag: {tag}\n"}
    contents[f"{info}/RECORD"] = "".join(f"{file},,\n" for file in files)
    for file, text in contents.items():
        path = root / "site" / file
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def bundle(root: Path, platform: Platform = ARM, python: str = "") -> Bundle:
    return bundle_for(platform, Home.open(root / "home"), root).on_python(python)


def files_in(archive: Path) -> dict[str, bytes]:
    with archive.open("rb") as file:
        return dict(_read_files(file))


def fetch_error(root: Path, platform: Platform = ARM) -> str:
    """Returns the error for a library that is installed for another processor, and that the installer doesn't deliver."""
    install(root, "quarterdeck", requires="one>=1")
    install(root, "one", tag="cp313-cp313-manylinux_2_17_x86_64")
    with pytest.raises(LocalError) as caught:
        collect_packages(platform, root / "cache", None)
    return str(caught.value)


def test_libraries_have_their_own_archive_which_lists_them(tmp_path: Path) -> None:
    install(tmp_path, "one", "one/a.py", "one/a.pyi", "one/__pycache__/a.pyc", "one.pth", "../bin/one")
    result = bundle(tmp_path)
    libraries = files_in(result.library_archive)
    assert result.number == "0.9.0" and result.version.startswith("0.9.0-")
    assert files_in(result.own_archive).keys() == {
        "quarterdeck/__init__.py",
        "quarterdeck-0.9.0.dist-info/METADATA",
    }
    assert json.loads(libraries.pop("libraries.json")) == {"digest": result.libraries, "files": ["one/a.py"]}
    assert libraries == {"one/a.py": b""}


@pytest.mark.real_time
@pytest.mark.parametrize(("python", "change", "count"), [(15, b"", 1), (16, b"", 0), (15, b"# other", 0)])
def test_bytecode_is_sent_only_for_this_python_and_this_compiler(
    tmp_path: Path, python: int, change: bytes, count: int
) -> None:
    install(tmp_path, "one", "one/a.py", "click/b.py")
    with zipfile.ZipFile(tmp_path / f"quarterdeck-0.9.0-{ANY}.whl", "a") as file:
        file.writestr("tui/deploy/compile_code.py", Path(compile_code.__file__).read_bytes() + change)
    result = bundle(tmp_path, replace(ARM, python=(3, python)))
    for archive in (result.own_archive, result.library_archive):
        assert sum(name.endswith(".pyc") for name in files_in(archive)) == count


def test_version_changes_with_code_libraries_platform_and_python(tmp_path: Path) -> None:
    install(tmp_path, "one", "a.py")
    bundles = [bundle(tmp_path), bundle(tmp_path, python="3.13.2-a")]
    assert bundle(tmp_path) == bundles[0]
    for platform in (
        replace(ARM, arch="x86_64"),
        replace(ARM, python=(3, 12)),
        replace(ARM, libc=("glibc", 2, 41)),
    ):
        bundles.append(bundle(tmp_path, platform))
    wheel(tmp_path, "quarterdeck-0.9.0", ANY, "one>=0")
    bundles.append(bundle(tmp_path))
    assert len({each.libraries for each in bundles}) == 1
    (tmp_path / "site/a.py").write_text("changed")
    bundles.append(bundle(tmp_path))
    assert len({each.version for each in bundles}) == len(bundles)


def test_least_recently_used_archives_are_deleted(tmp_path: Path) -> None:
    install(tmp_path, "one")
    used = bundle(tmp_path).library_archive
    older = [used.with_name(f"{number}.zst") for number in range(ARCHIVES_KEPT)]
    for seconds, path in enumerate([used, *older]):
        path.touch()
        os.utime(path, (seconds, seconds))
    bundle(tmp_path)
    wheel(tmp_path, "quarterdeck-0.9.1", ANY, "one")
    assert bundle(tmp_path).own_archive.exists() and used.exists()
    assert [path for path in older if not path.exists()] == older[:3]


def test_wheel_is_unpacked_as_an_installer_would(tmp_path: Path) -> None:
    wheel(tmp_path, "one-1.0", ANY)
    with zipfile.ZipFile(tmp_path / f"one-1.0-{ANY}.whl", "a") as file:
        for name in (
            "one.data/purelib/a.py",
            "one.data/platlib/b.so",
            "one.data/scripts/c",
            "d/",
            "../e",
            "/f",
            "g.h",
        ):
            file.writestr(name, name)
    files = dict(collect_packages(ARM, tmp_path / "cache", tmp_path)["one"].contents())
    assert files.keys() == {"one/__init__.py", "one-1.0.dist-info/METADATA", "a.py", "b.so"}
    assert files["a.py"] == b"one.data/purelib/a.py"


def test_most_specific_allowed_wheel_wins_over_the_installation(tmp_path: Path) -> None:
    install(tmp_path, "one")
    wheel(
        tmp_path,
        "quarterdeck-0.9.0",
        ANY,
        "one<2",
        "two; platform_machine != 'aarch64' or sys_platform != 'linux'",
    )
    wheel(tmp_path, "one-2.0", ANY)
    (tmp_path / "misnamed.whl").touch()
    for tag in (ANY, "cp313-cp313-manylinux2014_aarch64", "cp313-cp313-manylinux_2_36_aarch64"):
        wheel(tmp_path, "one-1.0rc1", tag, "quarterdeck")
        assert tag.encode() in files_in(bundle(tmp_path).library_archive)["one/__init__.py"]


def test_damaged_wheel_and_old_release_are_refused(tmp_path: Path) -> None:
    path = tmp_path / f"quarterdeck-0.9.0-{ANY}.whl"
    path.write_bytes(b"junk")
    with pytest.raises(LocalError, match="not a valid wheel"):
        bundle(tmp_path)
    path.unlink()
    wheel(tmp_path, "quarterdeck-0.7.0", ANY)
    with pytest.raises(LocalError, match="too old"):
        bundle(tmp_path)
    wheel(tmp_path, "quarterdeck-0.8.0", ANY)
    assert bundle(tmp_path).number == "0.8.0"


def test_checkout_gives_its_code_and_data_but_not_its_location(tmp_path: Path) -> None:
    info = "quarterdeck-1.5.dist-info"
    install(
        tmp_path, "quarterdeck", f"{info}/METADATA", f"{info}/RECORD", f"{info}/direct_url.json", "finder.py"
    )
    names = dict(collect_packages(ARM, tmp_path / "cache", None)["quarterdeck"].contents()).keys()
    assert names >= {
        f"{info}/METADATA",
        "demo_fleet.py",
        "quarterdeck/sdk.py",
        "discovery/errors.py",
        "tui/deploy/bundle/pythons.json",
    }
    assert names.isdisjoint({f"{info}/RECORD", f"{info}/direct_url.json", "finder.py"})


def test_pip_is_asked_once_for_the_installed_version_as_a_binary(tmp_path: Path, installer: Mock) -> None:
    assert "download of one==1.5 doesn't meet" in fetch_error(tmp_path, replace(ARM, libc=("musl", 1, 1)))
    (call,) = installer.call_args_list
    assert " ".join(call.args[0]) == (
        f"{tmp_path}/python -m pip --disable-pip-version-check install --quiet --upgrade --no-deps --only-binary :all: "
        f"--python-version 3.13 --target {tmp_path}/cache "
        "--platform musllinux_1_1_aarch64 --platform musllinux_1_0_aarch64 --retries=2 one==1.5"
    )
    assert call.kwargs["timeout"] == packages.FETCH_TIMEOUT_S


@pytest.mark.parametrize(
    ("libc", "name"),
    [
        (("musl", 1, 2), "unknown-linux-musl"),
        (("glibc", 2, 30), "manylinux_2_28"),
        (("glibc", 2, 31), "manylinux_2_31"),
        (("glibc", 2, 41), "manylinux_2_40"),
    ],
)
def test_uv_is_used_without_pip(
    tmp_path: Path, installer: Mock, monkeypatch: pytest.MonkeyPatch, libc: tuple[str, int, int], name: str
) -> None:
    monkeypatch.setitem(sys.modules, "pip", None)
    assert "neither pip nor uv" in fetch_error(tmp_path)
    (tmp_path / "uv").touch()
    fetch_error(tmp_path, replace(ARM, libc=libc))
    argv = installer.call_args.args[0]
    assert argv[:5] == [f"{tmp_path}/uv", "pip", "install", "--quiet", "--no-deps"]
    assert argv[-3:] == ["--python-platform", f"aarch64-{name}", "one==1.5"]


@pytest.mark.parametrize(
    ("outcome", "message"),
    [
        (SimpleNamespace(returncode=1, stderr="first\n last\n"), ": last"),
        (SimpleNamespace(returncode=1, stderr=""), ": failed"),
        (subprocess.TimeoutExpired("pip", 600), "600 seconds"),
        (OSError("broken"), "broken"),
    ],
)
def test_installer_failure_is_reported(
    tmp_path: Path, installer: Mock, outcome: object, message: str
) -> None:
    installer.side_effect = [outcome]
    assert f"{message}; download them elsewhere" in fetch_error(tmp_path)


def test_locally_compiled_package_needs_the_same_platform_or_a_newer_c_library() -> None:
    tags = ["cp313-cp313-linux_aarch64"]
    assert replace(ARM, libc=("glibc", 2, 37)).runs(tags, ARM)
    for other in (
        replace(ARM, libc=("glibc", 2, 35)),
        replace(ARM, libc=("musl", 1, 2)),
        replace(ARM, arch="x86_64"),
    ):
        assert not other.runs(tags, ARM)
    assert not ARM.runs(["cp313-cp313-manylinux_2_37_aarch64"], ARM)
    assert ARM.runs(["cp313-cp313-manylinux1_aarch64"], ARM)


@pytest.mark.parametrize(
    ("reported", "libc"), [(("glibc", "2.36.1"), ("glibc", 2, 36)), (("", ""), ("musl", 1, 2))]
)
def test_local_c_library_defaults_to_musl(
    monkeypatch: pytest.MonkeyPatch, reported: object, libc: object
) -> None:
    monkeypatch.setattr("platform.libc_ver", lambda: reported)
    assert this_machine().libc == libc


def test_library_hash_covers_names_and_content(tmp_path: Path) -> None:
    hashes = set()
    for name, text in (("a.py", "1"), ("a.py", "2"), ("b.py", "2")):
        install(tmp_path, "one", name)
        (tmp_path / "site" / name).write_text(text)
        hashes.add(bundle(tmp_path).libraries)
    assert len(hashes) == 3


def test_package_that_is_required_twice_gets_both_extras(tmp_path: Path) -> None:
    wheel(tmp_path, "quarterdeck-0.9.0", ANY, "One[a]", "one[b]")
    wheel(tmp_path, "one-1.0", ANY, "two>=2; extra == 'a'", "three; extra == 'b'")
    with pytest.raises(LocalError, match="of three, two>=2;"):
        bundle(tmp_path)


def test_download_cache_is_per_platform_and_keeps_other_packages(tmp_path: Path, installer: Mock) -> None:
    home = Home.open(tmp_path / "home")
    cache = home.state / packages.STORE / ARM.slug
    install(tmp_path, "two")
    install(tmp_path, "one_b")
    cache.parent.mkdir(parents=True)
    (tmp_path / "site").rename(cache)
    install(tmp_path, "quarterdeck", requires="two")
    assert "two" in collect_packages(ARM, cache, None) and not installer.called
    install(tmp_path, "quarterdeck", requires="one-b>=2")
    with pytest.raises(LocalError, match="download of one-b>=2"):
        bundle_for(ARM, home, None)
    assert [path.name for path in cache.iterdir()] == ["two-1.5.dist-info"]


def test_shadowed_installation_is_ignored(tmp_path: Path) -> None:
    install(tmp_path / "later", "one")
    packages.sys.path.append(str(tmp_path / "later/site"))
    assert "download of one==1.5" in fetch_error(tmp_path)


def test_partly_installed_extra_is_left_out(tmp_path: Path) -> None:
    install(tmp_path, "quarterdeck", requires="one\nRequires-Dist: two; extra == 'nats'")
    install(tmp_path, "one")
    assert collect_packages(ARM, tmp_path / "cache", None).keys() == {"quarterdeck", "one"}


def test_wheel_is_ranked_by_its_best_tag(tmp_path: Path) -> None:
    best = "cp313-cp313-manylinux2014_aarch64.manylinux_2_36_aarch64"
    wheel(tmp_path, "one-1.0", best)
    wheel(tmp_path, "one-1.0", "cp313-cp313-manylinux_2_28_aarch64")
    assert best.encode() in files_in(bundle(tmp_path).library_archive)["one/__init__.py"]
    assert ARM.runs([best], ARM)
