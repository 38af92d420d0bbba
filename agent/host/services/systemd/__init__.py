"""systemd units: the D-Bus client, the journal, unit state and control, timers, and the units of lingering users."""
