"""Federation: lets separate meshes discover and monitor each other.

One node of each mesh holds a lease and publishes the mesh's summary on the backbone, a channel that all meshes share.
Each node keeps the received summaries and node lists in its directory.
"""
