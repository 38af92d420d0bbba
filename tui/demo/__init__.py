"""The demo: a fleet of real agents on this host, and end-to-end tests that run on that fleet.

The *showcase* is the demo's default fleet of sample hosts, with services and a scripted incident. This module imports
nothing, because `venv_bootstrap` must run before the dependencies are installed.
"""
