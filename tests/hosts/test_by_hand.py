"""Runs the commands of docs/guides/manual-setup.md as printed, with only their placeholders replaced."""

import json
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.hosts.downloads import ROOT, dependency_wheels, venv_packages
from tests.hosts.operator_machine import build_wheel, make_mirror
from tests.manual import setup_example
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1200)]

UV_SETTINGS = """\
no-index = true
find-links = ["/srv/wheels"]
python-install-mirror = "file:///srv/python"
python-downloads-json-url = "/srv/python/builds.json"
"""


def run_example(host, start, token=""):
    return host.output("set -e\n" + setup_example(start).replace("TOKEN", token))


def provide_packages(host):
    """Stands in for Debian's mirror, PyPI and uv's Python builds, because the network has no way out."""
    shutil.copytree(venv_packages(), host.root / "srv/debs")
    shutil.copytree(dependency_wheels(), host.root / "srv/wheels")
    host.write("etc/apt/sources.list", "")
    host.write(
        "etc/pip.conf", "[global]\nno-index = true\nfind-links = /srv/wheels\n[install]\ncompile = false\n"
    )
    make_mirror(host.root / "srv/python")
    host.write("etc/uv/uv.toml", UV_SETTINGS)
    host.output("dpkg --force-unsafe-io -i /srv/debs/*.deb")


def start_service(host):
    host.write("etc/systemd/system/quarterdeck.service", setup_example("[Unit]").replace("web-1", host.name))
    assert host.name in run_example(host, "systemctl daemon-reload")


def live_nodes(host):
    rows = json.loads(host.ssh("qd nodes --json").stdout or "[]")
    return {row["name"] for row in rows if row["state"] in ("alive", "degraded")}


def test_hosts_set_up_by_hand_and_unattended_form_one_mesh(network, tmp_path):
    first, second, unattended = hosts = network.up("web-1", "web-2", "web-3")
    build_wheel(ROOT, tmp_path)
    [wheel] = tmp_path.glob("*.whl")

    def install(host):
        shutil.copy(wheel, host.root / "root")
        run_example(host, "python3 -m venv")

    with ThreadPoolExecutor() as pool:
        list(pool.map(provide_packages, hosts))
        list(pool.map(install, (first, second)))
    run_example(first, "qd init")
    start_service(first)
    run_example(second, "qd join", token=run_example(first, "qd invite").strip())
    start_service(second)

    shutil.copy(wheel, first.root / "var/www/html")
    first.write("var/www/html/quarterdeck.service", setup_example("[Unit]"))
    first.output("chmod a+r /var/www/html/*; systemctl start nginx")
    script = setup_example("#!/bin/sh")
    script = script.replace("PACKAGE_URL", f"http://{first.addr}/{wheel.name}")
    script = script.replace("UNIT_URL", f"http://{first.addr}/quarterdeck.service")
    script = script.replace("TOKEN", first.output("qd invite --ttl 1h").strip())
    unattended.write("root/user-data", script)
    # cloud-init also runs the script from a service: without a terminal, a login or HOME.
    unattended.output("chmod +x user-data; systemd-run --wait --pipe /root/user-data")

    wait_until(lambda: live_nodes(first) == {"web-1", "web-2", "web-3"}, "all hosts have joined", 120)
    assert "web-3" in first.output("qd run web-3 --yes -- hostname")
