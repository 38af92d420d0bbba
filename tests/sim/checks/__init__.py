"""Simulates the checks of a mesh: real `CheckNode`s on a made-up network."""
