"""Writes the archive of compiled modules without reading the agent's home, which root can't trust on a read-only host.

`qd deploy` runs `python -m tui.deploy.compile_code` on the host.
"""

from agent.node.command import write_code_archive

if __name__ == "__main__":
    write_code_archive()
