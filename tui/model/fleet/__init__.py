"""The Fleet dashboard, the merged rows of several meshes, and the fleet at an earlier time."""
