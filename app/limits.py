"""The limits that several packages must agree on: three of containerd's, and some of our own."""

_MIB = 1024 * 1024

#: containerd downloads this many blobs at a time: for each pull, and from version 2.1 on for all pulls together.
DOWNLOAD_SLOTS = 3
#: From versions 2.3.9 and 2.4.4 on, a pull has at most this many layers in the slots and in their queue. It begins with
#: the first layers of its manifest, and adds the next one whenever a layer is complete.
MAX_QUEUED_LAYERS = 32
#: containerd writes a blob to its file in pieces of this size, so the file may show that much less than has arrived.
PIECE_BYTES = 1 * _MIB

#: A source verifies content up to this size (manifests, configs, many layers) against its digest before it sends the
#: first byte. For larger content, that would keep the client waiting.
MAX_VERIFY_FIRST_BYTES = 4 * _MIB
#: Content up to this size needs hardly any bandwidth, so a node sends it to many peers at once. Larger content counts
#: against the node's upload limit, and may be passed on while the node is still downloading it.
SMALL_BYTES = 1 * _MIB

#: The crash of a worker or a container is reported for this long.
CRASH_TTL_S = 3600
#: Fewer restarts are no fault: the machine may have been paused, or have got a new address. A fault fails the doctor,
#: so a single mishap would otherwise hold up an upgrade for as long as it is reported.
MIN_RESTARTS_FOR_FAULT = 3
