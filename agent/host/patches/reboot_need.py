"""Finds out whether the host needs a reboot."""

from agent.patches.reboot_need import find_reboot_reason

__all__ = ["find_reboot_reason"]
