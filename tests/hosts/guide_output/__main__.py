"""Plays the scenario, and rewrites every output block in docs/guides."""

import tempfile
from pathlib import Path

from tests.hosts.guide_output.lab import guide_lab
from tests.hosts.guide_output.scenario import play
from tests.hosts.nspawn_hosts import HostNetwork
from tests.hosts.operator_machine import Operator

with (
    tempfile.TemporaryDirectory(dir="/var/tmp") as folder,
    HostNetwork(Path(folder)) as network,
    guide_lab(Operator(network, Path(folder))) as lab,
):
    for block in play(lab):
        print(f"{block.page}.md: {block.title}", flush=True)
        block.write(lab.capture(block))
