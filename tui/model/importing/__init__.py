"""Turns the monitors of Uptime Kuma, Gatus and Healthchecks into checks, for `qd import`. Pure.

`documents` parses a file and picks its reader. Each reader returns `monitor.Monitor`s, and `conversion` applies the rules
that hold for all of them.
"""
