"""Finds the containers whose image has a newer version in its registry, and updates them.

Registry logins are read only by short-lived processes, never by the agent itself.
"""

LAST_CHECK_KEY = "last image check"
"""Key under which the agent's journal stores when the last check began."""
IMAGES_FOLDER = "images"
"""Name of the folder with the results of checks, inside the node's folder."""
