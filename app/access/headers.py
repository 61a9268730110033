"""The HTTP headers that mirrors send to each other. `access.py` says which of them a signature or a proof covers."""

import base64
import hashlib

# -- in requests --

#: The node name of the mirror that sends the request. A request with this header is never forwarded.
FORWARDED_BY = "Rykte-Forwarded-By"
#: The sender was told to copy a blob from this node while that is still downloading it (`app/herd`).
ASSIGNED_CHILD = "Rykte-Placed"
#: The sender has no better source, so even a busy node should send the content (`app/transfer/uploads.py`).
FORCE = "Rykte-Force"

# -- in responses --

#: How many seconds ago the registry confirmed the tag. Absent if unknown.
TAG_AGE = "Rykte-Tag-Age"
#: A `TagState`, such as `outdated=12.500, import, platform="linux/amd64"`. It can only make a peer refuse an image, or
#: spare it a look at the image's platform. So it needs no proof, which mirrors without this header would not accept.
TAG_STATE = "Rykte-Tag-State"
#: The number of large bodies that the responding node is sending to mirrors.
LOAD = "Rykte-Load"
#: Shows that the response comes from a node with the cluster's key.
PROOF = "Rykte-Proof"

# -- in both --

#: The hash of a message's body (RFC 9530). Signatures and proofs cover the body through this header.
CONTENT_DIGEST = "Content-Digest"


def content_digest(body: bytes) -> str:
    """Return the value of `Content-Digest` for a body."""
    encoded_hash = base64.b64encode(hashlib.sha256(body).digest()).decode()
    return f"sha-256=:{encoded_hash}:"


def wsgi_key(name: str) -> str:
    """Return the key of a header in WSGI's environment: `HTTP_RYKTE_FORCE` for `Rykte-Force`."""
    return f"HTTP_{name.upper().replace('-', '_')}"
