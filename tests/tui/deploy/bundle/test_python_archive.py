"""Tests of the Python that `qd deploy` brings: its choice, its download from a server on 127.0.0.1, its packing, and its
unpacking by a shell."""

import asyncio
import gzip
import json
import os
import subprocess
import sys
import tarfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.system.home import Home
from discovery.errors import LocalError
from tests.needs import small_disk
from tests.tui.deploy.python_mirror import PythonMirror, archive_of, build_list, elf, python_files, use_list
from tui.deploy.bundle.python_archive import HostPython, bundled_python, python_from
from tui.deploy.bundle.python_builds import LIST, choose_build, list_builds, read_builds, shown
from tui.deploy.installer.host_facts import AGENT_PYTHON
from tui.deploy.plan.python_choice import Planner
from tui.deploy.ssh.host_scripts import read_facts, read_libc, unpack_script
from tui.deploy.ssh.ssh_login import HostError


@pytest.fixture(autouse=True)
def no_settings(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Lets no setting of this machine apply, and nothing be fetched from elsewhere."""
    for name in ("http_proxy", "https_proxy", "all_proxy", "UV_PYTHON_INSTALL_MIRROR", "UV_PYTHON_CACHE_DIR"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)
    monkeypatch.setattr("tui.deploy.bundle.python_builds.RETRY_PAUSES_S", (0, 0))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("UV_PYTHON_DOWNLOADS_JSON_URL", str(tmp_path / "missing.json"))


def test_list_has_a_build_for_each_kind_of_host() -> None:
    builds = [*read_builds(LIST.read_bytes())]
    for arch in ("x86_64", "aarch64"):
        for libc in ("glibc", "musl"):
            build = choose_build(builds, arch, libc)
            assert build is not None and build.version[:2] == AGENT_PYTHON and len(build.sha256 or "") == 64
    assert choose_build(builds, "riscv64", "glibc") is None


def test_previews_variants_and_nonsense_in_a_list_are_passed_over() -> None:
    data = b"x"
    odd = [
        {"prerelease": "rc1"},
        {"variant": "freethreaded"},
        {"os": "darwin"},
        {"minor": 14},
        {"minor": 16},
        {"arch": None},
    ]
    odd += [{"url": "https://host/cpython-3.15.9-full.tar.zst"}]
    odd += [{"arch": {"family": "x86_64", "variant": "v3"}}, {"patch": "x"}, {"libc": "none"}]
    entries = {str(n): next(iter(build_list(data, **more).values())) for n, more in enumerate(odd)}
    (found,) = read_builds(json.dumps({**entries, "a": 1, **build_list(data)}).encode())
    assert found.number == "3.15.9"
    assert (
        [*read_builds(json.dumps(entries).encode())]
        == [*read_builds(b"[]")]
        == [*read_builds(b"<html>")]
        == []
    )


@pytest.mark.slow
def test_build_is_fetched_once_from_a_mirror_with_a_login(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home, printed = Home.open(tmp_path / "home"), list[str]()
    data = archive_of(python_files())
    monkeypatch.setenv("UV_PYTHON_DOWNLOADS_JSON_URL", use_list(tmp_path, build_list(data)))
    monkeypatch.setenv("UV_PYTHON_CACHE_DIR", str(tmp_path / "cache"))
    with PythonMirror(data) as mirror:
        monkeypatch.setenv("UV_PYTHON_INSTALL_MIRROR", mirror.url)
        found = bundled_python(list_builds()[0], home, printed.append)
        assert bundled_python(list_builds()[0], home, printed.append) == found
    assert (found.number, found.version, found.arch, found.libc) == ("3.15.9", (3, 15), "x86_64", "glibc")
    assert printed == ["fetching Python 3.15.9 for x86_64 (first time only)"]
    name = "cpython-3.15.9%2B20260101-x86_64-unknown-linux-gnu-install_only.tar.gz"
    assert mirror.asked == [f"/builds/20260101/{name}"]
    (kept,) = (tmp_path / "cache").iterdir()
    assert kept.read_bytes() == data and kept.name.endswith(
        "-cpython-3.15.9-20260101-x86_64-unknown-linux-gnu-install_only.tar.gz"
    )


@pytest.mark.slow
def test_failed_download_leaves_nothing_and_names_no_password(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home, data = Home.open(tmp_path / "home"), archive_of(python_files())
    builds = use_list(tmp_path, build_list(data))
    monkeypatch.setenv("UV_PYTHON_DOWNLOADS_JSON_URL", builds)
    with PythonMirror(data[:-9]) as mirror:
        for url, why in ((mirror.url, "is incomplete"), (mirror.url.replace("ops1", "ops2"), "401 ")):
            monkeypatch.setenv("UV_PYTHON_INSTALL_MIRROR", url)
            with pytest.raises(LocalError, match=why) as caught:
                bundled_python(list_builds()[0], home, print)
            assert f"http://127.0.0.1:{mirror.port}/builds/" in str(caught.value) and "p%3A" not in str(
                caught.value
            )
    with pytest.raises(LocalError, match="Connection refused"):
        bundled_python(list_builds()[0], home, print)
    assert [*(home.state / ".packages" / "python").iterdir()] == []
    assert shown("https://a:b@host/x?token=1#y") == "https://host/x"


@pytest.mark.slow
def test_settings_of_uv_toml_count_unless_a_variable_is_set(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = archive_of(python_files())
    with PythonMirror(data) as mirror:
        settings = tmp_path / "config" / "uv" / "uv.toml"
        settings.parent.mkdir(parents=True)
        builds = use_list(tmp_path, build_list(data))
        settings.write_text(
            f'python-install-mirror = "{mirror.url}"\npython-downloads-json-url = "{builds}"\n'
        )
        with pytest.raises(LocalError, match=r"missing\.json"):
            bundled_python(list_builds()[0], Home.open(tmp_path / "home"), print)
        monkeypatch.delenv("UV_PYTHON_DOWNLOADS_JSON_URL")
        assert bundled_python(list_builds()[0], Home.open(tmp_path / "home"), print).number == "3.15.9"


@pytest.mark.parametrize("kind", ["archive", "folder", "python folder"])
def test_python_is_packed_without_what_no_agent_needs(tmp_path: Path, kind: str) -> None:
    source = tmp_path / "python.tar.gz"
    source.write_bytes(archive_of(python_files("3.15.2", elf(183, b"/lib/ld-musl-aarch64.so.1"))))
    if kind != "archive":
        with tarfile.open(source) as archive:
            archive.extractall(tmp_path / "there")
        (tmp_path / "there/python/lib/python3.1").symlink_to("python3.15")  # as conda makes it
        source = tmp_path / "there" / ("python" if kind == "python folder" else "")
    found = python_from(source, Home.open(tmp_path / "home"))
    assert (found.number, found.arch, found.libc) == ("3.15.2", "aarch64", "musl")
    with tarfile.open(found.path) as archive:
        assert archive.getnames() == [
            *(
                "python/bin/python3",
                "python/lib/libssl.so.3",
                "python/lib/python3.15/lib-dynload/_ssl.so",
                "python/lib/python3.15/os.py",
                "python/lib/python3.15/__pycache__/os.cpython-315.pyc",
                "python/whole",
            )
        ]


@pytest.mark.parametrize(
    ("files", "why"),
    [
        ({"other/bin/python3": elf()}, "has no python/bin/python3"),
        (python_files("3.14.4"), "has Python 3.14.4"),
        (python_files(program=elf(40)), "not for Linux on x86_64 or aarch64"),
        (python_files(program=b"#!/bin/sh\n"), "not for Linux on x86_64 or aarch64"),
        (None, "not a .tar.gz"),
    ],
)
def test_archive_without_a_fitting_python_is_refused(
    tmp_path: Path, files: dict[str, bytes] | None, why: str
) -> None:
    source = tmp_path / "python.tar.gz"
    source.write_bytes(b"nothing" if files is None else archive_of(files))
    with pytest.raises(LocalError, match=why):
        python_from(source, Home.open(tmp_path / "home"))
    with pytest.raises(LocalError, match="No such file"):
        python_from(tmp_path / "bundeld", Home.open(tmp_path / "home"))


def host(**more: Any) -> Any:
    """Returns a host of `qd deploy` as far as the choice of its Python needs it."""
    facts = {"os": "Debian", "machine": "x86_64", "libc": ["glibc", [2, 36]], "python": None}
    given = {
        "name": "web",
        "runs_on_system_python": False,
        "installed_bundled_python": lambda: None,
        "place": SimpleNamespace(code="/opt/q"),
    }
    facts |= {key: more.pop(key) for key in facts.keys() & more.keys()}
    return SimpleNamespace(**{**given, **more}, facts=facts)


OWN = {"path": "/usr/bin/python3.15", "version": [3, 15], "number": "3.15.2"}


@pytest.mark.slow
def test_host_gets_its_own_python_unless_it_runs_on_the_systems(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = archive_of(python_files())
    (tmp_path / "cache").mkdir()
    monkeypatch.setenv("UV_PYTHON_DOWNLOADS_JSON_URL", use_list(tmp_path, build_list(data)))
    with PythonMirror(data) as mirror:
        monkeypatch.setenv("UV_PYTHON_INSTALL_MIRROR", mirror.url)

        def chosen(given: Any, **more: Any) -> HostPython:
            chooser = Planner(given, None, Home.open(tmp_path / "home"), print)
            return asyncio.run(chooser.choose(host(**more)))

        for given, more, bundled in (
            (None, {"python": OWN}, True),
            (None, {}, True),
            (None, {"python": OWN, "runs_on_system_python": True}, False),
            (None, {"runs_on_system_python": True}, True),
            ("bundled", {"python": OWN, "runs_on_system_python": True}, True),
            ("system", {"python": OWN}, False),
        ):
            found = chosen(given, **more)
            assert found.bundled is bundled, (given, more)
            assert found.path == (f"/opt/q/python/{found.name}/bin/python3" if bundled else OWN["path"])
    for given, more, why in (
        ("system", {}, "has no usable Python"),
        (None, {"libc": ["glibc", [2, 17]]}, "has glibc 2.17, and 2.28 or newer"),
        (None, {"machine": "armv7l"}, "is a 32-bit system"),
        (None, {"machine": "aarch64"}, "no build of Python for aarch64 with glibc"),
        (
            tmp_path / "it.tar.gz",
            {"machine": "aarch64"},
            "has Python for x86_64 with glibc, and the host is aarch64",
        ),
    ):
        (tmp_path / "it.tar.gz").write_bytes(data)
        with pytest.raises((HostError, LocalError), match=why):
            chosen(given, **more)


def test_host_keeps_a_python_that_fits_when_none_can_be_fetched(tmp_path: Path) -> None:
    printed = list[str]()
    chooser = Planner(None, None, Home.open(tmp_path / "home"), printed.append)
    brought = HostPython("3.15.1", "/opt/q/python/3.15.1-0a/bin/python3", True)
    assert asyncio.run(chooser.choose(host(python=OWN))).path == OWN["path"]
    assert asyncio.run(chooser.choose(host(python=OWN, installed_bundled_python=lambda: brought))) is brought
    assert (
        len(printed) == 2
        and "uses its system's Python, 3.15.2" in printed[0]
        and "missing.json" in printed[0]
    )
    with pytest.raises(LocalError, match=r"missing\.json"):
        asyncio.run(chooser.choose(host()))


@pytest.mark.parametrize("zipped", [True, False])
@pytest.mark.slow
def test_shell_unpacks_a_python_completely_or_not_at_all(tmp_path: Path, zipped: bool) -> None:
    program = f'#!/bin/sh\nexec {sys.executable} "$@"\n'.encode()
    files = {"python/bin/python3": program, "python/lib/data": b"x" * 90_000}
    code = tmp_path / "with a 'quote"

    def unpack(files: dict[str, bytes]) -> subprocess.CompletedProcess[bytes]:
        data = archive_of(files)
        words = ["sh", "-c", unpack_script(str(code), "3.15.9-0a", zipped)]
        return subprocess.run(words, input=data if zipped else gzip.decompress(data), capture_output=True)

    cut = unpack(files)
    assert cut.returncode and b"upload is incomplete" in cut.stderr and [*(code / "python").iterdir()] == []
    for _ in range(2):
        done = unpack({**files, "python/whole": b""})
        assert done.stdout == b"quarterdeck done=yes\n", done.stderr
    (code / "python/3.15.9-0a/lib/data").write_bytes(b"")
    assert unpack({**files, "python/whole": b""}).returncode == 0
    assert (code / "python/3.15.9-0a/lib/data").read_bytes() == files["python/lib/data"]
    assert [path.name for path in (code / "python").iterdir()] == ["3.15.9-0a"]
    assert (code / "python/3.15.9-0a/bin/python3").read_bytes() == program


def test_full_disk_of_a_host_is_named(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", "1m") as disk:
        script = unpack_script(str(disk / "code"), "3.15.9-0a", True)
        data = archive_of({"python/bin/python3": os.urandom(2 << 20)})
        done = subprocess.run(["sh", "-c", script], input=data, capture_output=True)
        assert done.returncode and b"with 0 MB free on the disk: tar: " in done.stderr
        assert [*(disk / "code" / "python").iterdir()] == []


@pytest.mark.parametrize(
    ("printed", "libc"),
    [
        ("glibc 2.36", ["glibc", [2, 36]]),
        ("ldd (Ubuntu GLIBC 2.35-0ubuntu3.8) 2.35 ", ["glibc", [2, 35]]),
        ("ldd (GNU libc) 2.34 Copyright (C) 2021 Free Software Foundation, Inc.", ["glibc", [2, 34]]),
        ("musl libc (x86_64) Version 1.2.4 ", ["musl", [1, 2]]),
    ],
)
def test_c_library_of_a_host_is_known_without_python(printed: str, libc: list[Any]) -> None:
    assert list(read_libc(printed)) == libc


def test_host_with_programs_of_32_bits_gets_none_of_64() -> None:
    texts = dict.fromkeys(
        ("id", "hostname", "os", "user", "folder", "libc", "ssh", "gzip", "groups", "system"), ""
    )
    texts |= {"owner": "", "machine_id": ""}
    texts |= {"uid": "0", "machine": "aarch64", "bits": "32", "has_system": "3.15.1-0a", "has_user": ""}
    facts = read_facts({**texts, "python": "3 11 2 /usr/my programs/python3"})
    assert facts["machine"] == "armv7l" and facts["python"]["path"] == "/usr/my programs/python3"
    assert facts["root"] and facts["pythons"]["system"] == ["3.15.1-0a"] and not facts["systemd"]


def test_links_are_followed_and_a_changed_file_gives_another_name(tmp_path: Path) -> None:
    home = Home.open(tmp_path / "home")
    for name, data in python_files().items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(data)
    top = tmp_path / "python"
    for name in ("bin/python3", "lib/libssl.so.3"):
        target = (top / name).rename(top / f"{name}.11")
        target.chmod(0o777)
        (top / name).symlink_to(target.name)
    with tarfile.open(tmp_path / "given.tar.gz", "w:gz") as archive:
        archive.add(top, "./python")
        archive.addfile(tarfile.TarInfo("python/lib/python3.11/../outside"))
    for source in (top, tmp_path / "given.tar.gz"):
        with tarfile.open(python_from(source, home).path) as archive:
            assert archive.getmember("python/bin/python3").linkname == "python3.11"
            assert archive.getmember("python/bin/python3.11").mode == 0o755
            assert "python/lib/libssl.so.3.11" in archive.getnames()
            assert not any(".." in name for name in archive.getnames())
    before = python_from(top, home).name
    (top / "bin/python3.11").write_bytes(elf(183))
    assert python_from(top, home).name != before


def test_archive_with_a_symlink_cycle_is_refused(tmp_path):
    link = tarfile.TarInfo("python/bin/python3")
    link.type = tarfile.SYMTYPE
    link.linkname = "python3"
    with tarfile.open(tmp_path / "cycle.tar.gz", "w:gz") as archive:
        archive.addfile(link)
    with pytest.raises(LocalError, match="python3"):
        python_from(tmp_path / "cycle.tar.gz", Home.open(tmp_path / "home"))


@pytest.mark.parametrize(("interpreter", "number"), [("python3.16", "3.16"), ("python", "3.17")])
def test_library_matches_the_interpreter_or_is_the_newest(
    tmp_path: Path, interpreter: str, number: str
) -> None:
    files = {f"python/lib/python3.{minor}/os.py": b"libunused.so\0" for minor in (9, 16, 17)}
    files |= {
        f"python/bin/{interpreter}": elf(more=b"liba.so.1\0"),
        "python/lib/liba.so.1": elf(more=b"liba.so.1\0"),
    }
    files |= dict.fromkeys(
        ("python/lib/liba.so", "python/lib/libunused.so", "other/lib/python3.18/os.py"), b""
    )
    source = tmp_path / "python.tar"
    source.write_bytes(gzip.decompress(archive_of(files)))
    with tarfile.open(source, "a") as archive:
        for name, kind, target in (
            ("bin/python3", tarfile.SYMTYPE, f"../bin/{interpreter}"),
            (f"lib/python{number}/hard.py", tarfile.LNKTYPE, "python/lib/liba.so"),
        ):
            link = tarfile.TarInfo(f"python/{name}")
            link.type = kind
            link.linkname = target
            link.mode = 0o600
            archive.addfile(link)
    packed = python_from(source, Home.open(tmp_path / "home"))
    assert packed.number == number
    with tarfile.open(packed.path) as archive:
        assert [name for name in archive.getnames() if ".so" in name] == ["python/lib/liba.so.1"]
        assert archive.getmember(f"python/lib/python{number}/hard.py").mode == 0o644


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"python/bin/python3": elf()}, "with its library"),
        ({"python/lib/python3.15/os.py": b""}, "with its library"),
        (python_files(program=b"JUNK" + elf()[4:]), "not for Linux"),
    ],
)
def test_incomplete_python_is_refused(tmp_path: Path, files: dict[str, bytes], message: str) -> None:
    source = tmp_path / "python.tar.gz"
    source.write_bytes(archive_of(files))
    with pytest.raises(LocalError, match=message):
        python_from(source, Home.open(tmp_path / "home"))
