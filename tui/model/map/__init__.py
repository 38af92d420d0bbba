"""The Map and Meshes views: layout, node cards, and links between meshes."""
