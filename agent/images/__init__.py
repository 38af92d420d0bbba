"""Finds the containers whose image has a newer version in its registry, and updates them.

Registry logins are read only by short-lived processes, never by the agent itself.
"""

IMAGES_FOLDER = "images"
"""Name of the folder with the results of checks, inside the node's folder."""
