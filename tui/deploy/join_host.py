"""Stores a mesh's keys on a host, as `qd join` does for an invitation.

`qd deploy` runs `python -m tui.deploy.join_host HOME MESH` on the host, with the keys on stdin. A third
argument, `repair`, stands for a host that has joined before.
"""

from __future__ import annotations

import sys

import msgspec

from agent.core.api.admission import JoinBundle
from agent.mesh.admission.bootstrap import join_mesh
from agent.process.home import Home
from agent.process.home.permissions import fix_permissions
from discovery.errors import QuarterdeckError

if __name__ == "__main__":
    try:
        home = Home.open(sys.argv[1])
        bundle = msgspec.json.decode(sys.stdin.buffer.read(), type=JoinBundle)
        is_repair = sys.argv[3:] == ["repair"]
        # A person may have removed the host's own operator key, and a repair must not put one back.
        join_mesh(home, sys.argv[2], bundle, [], with_operator=not is_repair)
        fix_permissions(home)
    except (QuarterdeckError, msgspec.MsgspecError) as error:
        sys.exit(str(error))
