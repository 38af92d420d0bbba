"""Connects this node to other nodes: links, admission, access control, the host inventory and federation."""
