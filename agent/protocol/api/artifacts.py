"""RPC methods that store artifacts and transfer files."""

from typing import NamedTuple, NotRequired, TypedDict

from agent.protocol.api.operations import SignedMessage
from discovery.rpc import Empty, Method, StreamMethod

type NodeNames = list[str]
"""An alias for use in `Artifact`, whose field `list` shadows the builtin."""


class ArtifactRequest(TypedDict):
    name: str


class Artifact(SignedMessage):
    """A stored file, with the signed operation that stored it."""

    name: str
    hash: str
    list: str
    """Digest of the chunk hashes."""
    size: int
    replicas: int
    put_by: str
    at_ms: int
    op_id: str
    holders: NodeNames
    node: str
    """Name of the node that responded."""


class ArtifactPutItem(TypedDict, total=False):
    """One message in the response stream of a file upload.

    Progress messages have `done` and `total`, in bytes. The final message has the remaining fields, with the result.
    """

    done: int
    total: int
    result: str
    name: str
    hash: str
    size: int
    replicas: int
    op_id: str | None
    node: str


class BlobRequest(TypedDict):
    hash: str
    offset: NotRequired[int]
    length: NotRequired[int]


ChunkListRequest = TypedDict("ChunkListRequest", {"hash": str, "from": NotRequired[int]})
"""`from` is the index of the first requested chunk."""


class ChunkListResponse(TypedDict):
    size: int | None
    list: bytes
    """Concatenated chunk hashes, as many as fit into one response."""


class SuspectChunkRequest(TypedDict):
    hash: str
    chunk: NotRequired[int]


class BlobMethods(NamedTuple):
    """The three RPC methods for downloading a file that is identified by its hash."""

    read: StreamMethod[BlobRequest, bytes]
    """Yields a range of the file."""
    list_chunks: Method[ChunkListRequest, ChunkListResponse]
    """Returns the hashes of the file's chunks."""
    suspect: Method[SuspectChunkRequest, Empty]
    """Reports that a chunk arrived damaged."""


ARTIFACT = Method("artifact", ArtifactRequest, Artifact)
"""Describes the latest version of an artifact."""
ARTIFACT_PUT = StreamMethod("artifact_put", SignedMessage, ArtifactPutItem)
"""Stores the file that the client offers."""

BLOB = StreamMethod("blob", BlobRequest, bytes)
BLOB_LIST = Method("blob_list", ChunkListRequest, ChunkListResponse)
BLOB_SUSPECT = Method("blob_suspect", SuspectChunkRequest, Empty)
BLOB_METHODS = BlobMethods(BLOB, BLOB_LIST, BLOB_SUSPECT)
"""A node serves its own files to other nodes."""

FETCH = StreamMethod("fetch", BlobRequest, bytes)
FETCH_LIST = Method("fetch_list", ChunkListRequest, ChunkListResponse)
FETCH_SUSPECT = Method("fetch_suspect", SuspectChunkRequest, Empty)
FETCH_METHODS = BlobMethods(FETCH, FETCH_LIST, FETCH_SUSPECT)
"""A node serves the files of any holder to clients."""

OFFER = StreamMethod("offer", BlobRequest, bytes)
OFFER_LIST = Method("offer_list", ChunkListRequest, ChunkListResponse)
OFFER_SUSPECT = Method("offer_suspect", SuspectChunkRequest, Empty)
OFFER_METHODS = BlobMethods(OFFER, OFFER_LIST, OFFER_SUSPECT)
"""A client serves a file to a node during `artifact_put` or `copy`."""
