"""Converts the monitors of Uptime Kuma, Gatus and Healthchecks into checks, for `qd import`. Pure.

`documents` parses a file and selects the reader for its tool. Each reader returns `Monitor` objects, which `conversion`
turns into the text of a spec.
"""
