"""Tests the commands of each patch step and their order, with a failure injected at each command."""

import pytest

from agent.patches import patch_main
from agent.patches.package_state import REFRESH_FILE, Plan, Refresh, load, store

APT = "apt-get -q -y -oDpkg::Use-Pty=0 -oDpkg::Options::=--force-confdef -oDpkg::Options::=--force-confold"
UPDATE = "apt-get -q update --allow-releaseinfo-change-suite --allow-releaseinfo-change-version"
DOWNLOAD = f"{APT} --no-remove --download-only dist-upgrade"
INSTALL = f"{APT} --no-remove dist-upgrade"
PURGE = f"{APT} --no-auto-remove purge"
MAKECACHE = "dnf -y --refresh --setopt=*.skip_if_unavailable=False makecache"
DNF = "dnf -y upgrade --setopt=*.skip_if_unavailable=True"
DNF_INSTALL = f"{DNF} --setopt=best=False"
SECURITY_SOURCE = "http://deb.test stable-security"
ONE_SOURCE_DOWN = (
    "Hit:1 http://deb.test stable InRelease\n"
    "W: Failed to fetch http://deb.test/dists/stable-security/InRelease 503\n"
)


def image(number):
    return f"linux-image-6.1.0-{number}-amd64"


@pytest.fixture
def step(programs, tmp_path, monkeypatch):
    """Returns a function that runs a step, checks its exit status, and returns the stored plan."""

    def run(name, *options, status=0):
        plan = [] if name == "refresh" else [f"--plan={tmp_path}/plan.json"]
        monkeypatch.setattr(
            "sys.argv", ["patch", name, "--node=web-1", f"--state={tmp_path}", *plan, *options]
        )
        assert patch_main.main() == status
        return load(tmp_path / "plan.json", Plan)

    return run


@pytest.fixture
def kernel_host(apt_host):
    """Kernel 3 is gone, 4 manual, 5 held, 6 and 7 old, 9 running, 10 the newest, and 11 pending."""
    states = {3: "rc", 4: "ii", 5: "hi", 6: "ii", 7: "ii", 9: "ii", 10: "ii", 11: "un"}
    apt_host.on("dpkg-query", "".join(f"{state} {image(number)}\n" for number, state in states.items()))
    apt_host.on(
        "--simulate autoremove", "".join(f"Remv {image(number)} [1]\n" for number in (3, 5, 6, 7, 9, 10))
    )
    apt_host.on("--simulate dist-upgrade", f"Inst {image(11)} (1 Debian:12/stable [amd64])\n")
    for number in (6, 7):
        apt_host.on(f"--simulate purge {image(number)}", f"Purg {image(number)} [1]\n")
    return apt_host


def test_apt_fetches_and_downloads_first_and_installs_only_in_the_upgrade(apt_host, step):
    prepared = step("prepare")
    assert apt_host.changes == [UPDATE, DOWNLOAD]
    assert list(map(str, prepared.packages)) == ["libssl 1 → 2", "web 1 → 2"]
    assert step("upgrade") == prepared == Plan(packages=prepared.packages)
    assert apt_host.changes == [UPDATE, DOWNLOAD, INSTALL]


def test_apt_security_upgrade_installs_only_fixes_and_keeps_their_marks(apt_host, step):
    for name in ("prepare", "upgrade"):
        assert [package.name for package in step(name, "--security").packages] == ["libssl"]
    action = "install --only-upgrade --mark-auto libssl"
    assert apt_host.changes == [
        UPDATE,
        f"{APT} --no-remove --download-only {action}",
        f"{APT} --no-remove {action}",
    ]


@pytest.mark.parametrize(
    ("options", "install", "names"),
    [
        ([], DNF_INSTALL, ["libssl", "web"]),
        (["--security"], f"{DNF} --security --setopt=best=False", ["libssl"]),
    ],
)
def test_dnf_fetches_downloads_installs_and_removes_no_kernel(dnf_host, step, options, install, names):
    for name in ("prepare", "upgrade"):
        assert [package.name for package in step(name, *options).packages] == names
    assert step("clean") == Plan()
    assert dnf_host.changes == [MAKECACHE, f"{install} --downloadonly", install]


@pytest.mark.parametrize(
    ("host", "name", "failing", "changes"),
    [
        ("apt_host", "prepare", "indextargets", []),
        ("apt_host", "prepare", "update", [UPDATE]),
        ("apt_host", "prepare", "--simulate", [UPDATE]),
        ("apt_host", "prepare", "--download-only", [UPDATE, DOWNLOAD]),
        ("apt_host", "upgrade", "--simulate", []),
        ("apt_host", "upgrade", "-y", [INSTALL]),
        ("dnf_host", "prepare", "check-update", [MAKECACHE]),
        ("dnf_host", "prepare", "--assumeno", [MAKECACHE]),
        ("dnf_host", "prepare", "rpm", [MAKECACHE]),
        ("dnf_host", "prepare", "--downloadonly", [MAKECACHE, f"{DNF_INSTALL} --downloadonly"]),
        ("dnf_host", "upgrade", "--assumeno", []),
        ("dnf_host", "upgrade", "-y", [DNF_INSTALL]),
    ],
)
def test_failed_command_ends_the_step_with_its_error(request, step, capsys, host, name, failing, changes):
    programs = request.getfixturevalue(host)
    programs.on(failing, "E: broken\nError: broken\nerror: broken\nlast line\n", 1)
    plan = step(name, status=1)
    assert plan.error.endswith(": broken")
    assert capsys.readouterr().err == f"{plan.error}\n"
    assert plan.cause == ("no_source" if failing == "update" else None)
    assert programs.changes == changes


def test_failed_upgrade_lists_packages_only_if_it_began_to_install(apt_host, step):
    apt_host.on("-y", OSError("I/O error"))
    assert len(step("upgrade", status=1).packages) == 2
    apt_host.on("--simulate", status=100)
    assert step("upgrade", status=1) == Plan(error="apt-get: exit 100")


@pytest.mark.parametrize(
    ("simulation", "changes"), [("", [UPDATE]), ("Conf web (2 stable)\n", [UPDATE, DOWNLOAD, INSTALL])]
)
def test_without_upgrades_apt_only_runs_to_complete_a_package(apt_host, step, simulation, changes):
    apt_host.on("--simulate", simulation)
    step("prepare")
    step("upgrade")
    assert apt_host.changes == changes


def test_upgrade_that_would_remove_a_package_is_refused_in_both_steps(apt_host, step):
    apt_host.on("--simulate", "Remv db [1]\nInst web [1] (2 stable)\n")
    for name in ("prepare", "upgrade"):
        assert step(name, status=1).error.startswith("the upgrade would remove db;")
    assert apt_host.changes == [UPDATE]


def test_host_without_sources_root_or_manager_is_not_changed(apt_host, step, monkeypatch):
    apt_host.on("indextargets")
    assert step("upgrade", status=1) == Plan(error="apt has no sources")
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert "qd deploy root@web-1" in step("upgrade", status=1).error
    monkeypatch.setattr("shutil.which", lambda name: None)
    plan = step("upgrade", status=1)
    assert plan.cause == "unsupported" and "web-1 -- COMMAND" in plan.error
    assert apt_host.changes == []


@pytest.mark.parametrize("status", [0, 1])
def test_refresh_only_fetches_and_stores_the_result(apt_host, step, tmp_path, status):
    apt_host.on("update", status=status)
    step("refresh", status=status)
    assert apt_host.changes == [UPDATE]
    assert bool(load(tmp_path / REFRESH_FILE, Refresh).failed) == bool(status)


def test_failed_source_is_named_and_stays_in_use_if_the_download_works(apt_host, step):
    apt_host.on("update", ONE_SOURCE_DOWN)
    plan = step("prepare")
    assert (plan.unread, plan.without) == ([SECURITY_SOURCE], [])
    assert plan.note.startswith(f"{SECURITY_SOURCE} was not fetched")
    assert apt_host.changes == [UPDATE, DOWNLOAD]


def test_failed_download_is_retried_once_without_the_failed_source(dnf_host, step):
    dnf_host.on("makecache", "Error: 503", 1)
    dnf_host.on("makecache --repo=base")
    dnf_host.on("--downloadonly", "Error: 503", 1, once=True)
    assert step("prepare").without == ["extra-el9"]
    step("upgrade")
    reduced = f"{DNF} --disablerepo=extra-el9 --setopt=best=False"
    assert dnf_host.changes[3:] == [f"{DNF_INSTALL} --downloadonly", f"{reduced} --downloadonly", reduced]
    dnf_host.on("--downloadonly", "Error: 503", 1)
    assert step("prepare", status=1).error == "dnf: Error: 503"


def test_step_fails_and_names_the_sources_if_none_responds(dnf_host, step):
    dnf_host.on("makecache", "Error: 503", 1)
    error = "base was not fetched (Error: 503); nor extra-el9"
    assert step("prepare", status=1) == Plan(unread=["base", "extra-el9"], cause="no_source", error=error)


def test_prepare_ignores_the_plan_of_an_earlier_attempt(apt_host, step, tmp_path):
    store(tmp_path / "plan.json", Plan(without=[SECURITY_SOURCE], error="old"))
    assert step("prepare").error is None
    assert apt_host.changes == [UPDATE, DOWNLOAD]


def test_only_a_security_upgrade_names_the_kernel_that_it_cannot_classify(kernel_host, step):
    assert step("prepare").note is None
    assert step("prepare", "--security").note.endswith(image(11))


def test_old_kernels_are_purged_before_a_new_one_is_installed(kernel_host, step):
    step("prepare")
    assert step("upgrade").note == f"removed: {image(6)}, {image(7)}"
    assert kernel_host.changes == [UPDATE, DOWNLOAD, f"{PURGE} {image(6)}", f"{PURGE} {image(7)}", INSTALL]


@pytest.mark.parametrize(("name", "then"), [("clean", []), ("upgrade", [INSTALL])])
def test_kernel_that_ran_before_the_reboot_is_kept(kernel_host, step, name, then):
    assert step(name, "--keep=6.1.0-7-amd64").note == f"removed: {image(6)}"
    assert kernel_host.changes == [f"{PURGE} {image(6)}", *then]
    assert step(name, "--keep=6.1.0-7-amd64", "--keep=6.1.0-6-amd64").note is None


@pytest.mark.parametrize("side_effect", ["Purg driver [1]", "Inst driver (1 stable)"])
def test_kernel_that_must_stay_does_not_block_the_removal_of_others(kernel_host, step, side_effect):
    kernel_host.on(f"--simulate purge {image(6)}", side_effect)
    problem = "old kernels were not removed: apt-get would also remove or install driver"
    assert step("clean").note == f"removed: {image(7)}; {problem}"
    assert kernel_host.changes == [f"{PURGE} {image(7)}"]


@pytest.mark.parametrize("failing", ["autoremove", "dpkg-query", "--simulate purge", "-y purge"])
def test_failed_kernel_removal_is_noted_and_the_upgrade_continues(kernel_host, step, failing):
    kernel_host.on(failing, "E: broken", 100)
    assert step("upgrade").note.startswith("old kernels were not removed: ")
    purges = [f"{PURGE} {image(6)}", f"{PURGE} {image(7)}"] if failing == "-y purge" else []
    assert kernel_host.changes == [*purges, INSTALL]


def test_download_passes_on_the_warning_about_a_locked_release(dnf_host, step, monkeypatch):
    monkeypatch.setattr("agent.patches.dnf.release_lock", lambda: "locked")
    assert step("prepare").note == "locked"
