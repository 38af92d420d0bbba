"""The console starts its own node only if the mesh would admit that node, and the node would accept the hosts."""

from pathlib import Path

from agent.chain.admin.access_record import signed_record
from agent.mesh.admission.access_file import AccessFile
from agent.mesh.admission.bootstrap import create_mesh, join_mesh
from agent.system.home import Home, read_identity
from agent.system.runtime.event_log import wall_ms
from discovery.identity import Identity, id_text
from tui.client.local.console_node import can_join
from tui.keys.known_hosts import KnownHost, KnownHosts
from tui.ops.mesh_keys import local_join_bundle


def test_only_an_admins_folder_joins(tmp_path: Path) -> None:
    founder, colleague = Home.open(tmp_path / "founder"), Home.open(tmp_path / "colleague")
    create_mesh(founder, "lab")
    join_mesh(colleague, "lab", local_join_bundle(founder, "lab"), [])
    assert (can_join(founder, "lab"), can_join(colleague, "lab")) == (True, False)


def test_console_of_an_upgraded_mesh_joins_once_its_hosts_are_signed_for(tmp_path: Path) -> None:
    home = Home.open(tmp_path)
    create_mesh(home, "lab")
    host = Identity.generate()
    KnownHosts(home).add(KnownHost(mesh="lab", name="web-1", id=id_text(host.id)))
    assert not can_join(home, "lab")

    fields = {"nodes": [{"pub": host.pub, "name": "web-1", "secrets": None}]}
    admin = read_identity(home.operator_key_file, "key")
    AccessFile(home, "lab").add([signed_record(admin, "admit", "lab", fields, wall_ms())])
    assert can_join(home, "lab")
