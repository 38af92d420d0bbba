"""Tests of the description of one service, against a fake systemd."""

from pathlib import Path

import msgspec
import pytest

from agent.host.services.descriptions import describe_service
from agent.host.services.host_services import HostServices
from agent.protocol.lists.host_details import DESCRIPTIONS
from agent.protocol.lists.listing import Query
from agent.views.drawing.spans import line_text
from discovery.errors import Refused
from tests.agent.host.services.fake_systemd import FakeSystemd
from tests.agent.programs.test_adoption import run_scenario
from tests.needs import needs
from tui.model.services.description import description_lines


@pytest.mark.real_time
@needs("dbus-daemon")
def test_unit_is_described_without_values_of_variables_and_for_observers_without_commands(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        drop_in = socket_folder / "override.conf"
        drop_in.write_text("[Service]\nEnvironment=DATABASE=hunter2\nExecStop=/opt/stop --port 80\n")
        there.add(
            "shop.service",
            Description="/opt/shop --port 80",
            FragmentPath="/run/systemd/transient/shop.service",
            DropInPaths=[str(drop_in)],
            ExecStart=[["/opt/shop", ["/opt/shop", "--port", "80"], False, 0, 0, 0, 0, 0, 0, 0]],
            Environment=["DATABASE=hunter2"],
            BindReadOnlyPaths=[["/srv/shop", "/data", False, 0]],
            Requires=["db.service", "system.slice"],
        )
        services = HostServices({"node": "web-1"}, daemons=list, adopted=dict, stopped_by=lambda name: None)
        rows = msgspec.to_builtins((await describe_service(services, Query(name="shop"))).rows)
        assert "hunter2" not in str(rows)
        assert "--port" not in str(DESCRIPTIONS.for_role(rows, "observe"))
        lines = {
            " ".join(line_text(line).split()) for line in description_lines(DESCRIPTIONS.decode(rows)[0], 100)
        }
        assert lines >= {
            "Service web-1/shop.service, unit",
            "Commands ExecStart=/opt/shop --port 80",
            "Environment DATABASE",
            "Mounts /srv/shop -> /data (read-only)",
            "Depends on db.service",
            "[Service]",
            "Environment=DATABASE=•••",
            "ExecStop=/opt/stop --port 80",
        }
        with pytest.raises(Refused, match="no such"):
            await describe_service(services, Query(name="shpo"))

    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setenv("DOCKER_HOST", f"unix://{socket_folder}/none")
    run_scenario(socket_folder, monkeypatch, scenario)
