"""Connections of a node: links to members, routes to other nodes, relaying, and how a node finds its mesh."""
