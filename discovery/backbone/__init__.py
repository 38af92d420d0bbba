"""The backbone carries one signed summary per mesh between meshes.

It doesn't verify summaries: they are delivered unchanged with their age, and the directory checks the mesh's signature.
New content is sent at once, and little is sent while nothing changes. The rows behind a summary come over SSH from its
publisher.

`GossipBackbone` is a gossip pool of the lease candidates of all meshes, on their existing ports. If a NATS cluster is
configured, `nats_backbone` replaces it; that module is imported only then, because its library is an optional extra.
"""

from discovery.backbone.gossip_backbone import RENEWAL_TOPIC, GossipBackbone
from discovery.seal import BACKBONE

__all__ = ["BACKBONE", "RENEWAL_TOPIC", "GossipBackbone"]
