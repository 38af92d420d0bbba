"""Guests of a Proxmox VE 8 or 9 node, read from its files and the kernel. Each call of `qm` or `pct` would start Perl."""

from agent.host.services.guests.proxmox.backend import Proxmox

__all__ = ["Proxmox"]
