"""Pending upgrades of the host's packages, and their installation. The agent itself loads only `package_state`."""
