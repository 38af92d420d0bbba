"""Tests of `qd import` with a real agent: its secrets are stored, and its checks work once they are in the spec."""

from pathlib import Path

import pytest

from tests.fleet.harness import Fleet
from tests.fleet.test_secrets import set_secret
from tests.fleet.web_site import WebSite
from tests.tui.model.importing.imported import SHOP, backup, checks
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet


def test_imported_checks_join_the_spec_and_send_their_stored_secrets(fleet: Fleet, tmp_path: Path) -> None:
    fleet.boot("a")
    spec, monitors = tmp_path / "fleet.toml", tmp_path / "backup.json"
    spec.write_text('[[check]]\nname = "shop"\nheartbeat = "1d"')
    assert fleet.qd("apply", str(spec)).returncode == 0
    login = {"authMethod": "bearer", "bearer_token": "hunter2", "interval": 2}
    monitors.write_text(backup(login, {**login, "name": "API", "url": f"{SHOP}api"}))
    shop, api = (
        check["secrets"]["Authorization"]
        for check in checks(fleet.qd("import", str(monitors)).stdout).values()
    )
    assert set_secret(fleet, api, b"the present one").returncode == 0
    done = fleet.qd("import", str(monitors), "--store-secrets")
    assert done.returncode == 0 and list(checks(done.stdout)) == ["shop-2", "api"], done.stderr
    assert f"{shop}: stored" in done.stderr and f"{api}: already exists" in done.stderr
    assert "hunter2" not in done.stdout + done.stderr
    with WebSite() as site:
        spec.write_text(fleet.qd("apply", "--show").stdout + done.stdout.replace(SHOP, f"{site.url}/"))
        assert fleet.qd("apply", str(spec)).returncode == 0
        wait_until(lambda: len(site.authorizations) == 2, "both checks were probed")
    assert site.authorizations == {"/": "Bearer hunter2", "/api": "the present one"}
