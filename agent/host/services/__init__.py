"""Services and processes of this host: systemd units, containers, and processes started by anybody.

Libraries, connections and watches are loaded or opened only on the first request.
"""
