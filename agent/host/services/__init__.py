"""Services and processes of this host: systemd units, containers, guests, and all other processes.

A *manager* is systemd, a container engine or a hypervisor. An *adopted* service is an existing unit or container that
a daemon in the spec manages. `own=True` selects the systemd instance of the agent's user instead of the system's.

Libraries, connections and watches are loaded or opened only on the first request.
"""
