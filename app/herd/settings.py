"""All durations and limits of shared downloads. Durations are in seconds. Nodes with different values work together."""

from app.peers import messages
from app.source import PIECE_BYTES

# -- what containerd does --

#: containerd writes 1 MiB at once: with an uplink of 2 Mbit/s, three large downloads show nothing for 13 s. If no
#: download of a node grows for this long, it probably can't reach the registry, and others stop waiting for it.
SILENT_S = 15.0
#: The same limit for a small download, such as a config (row `sharing-unreachable` of the fault matrix: 6 s, not 16 s).
SILENT_SMALL_S = SILENT_S / 3
#: The same limit for one download that has begun, while others grow. One that has not begun may wait for a slot.
STALLED_S = 60.0
#: Time in which another process usually catches up: containerd creates a download's file before it sends the request,
#: and records a manifest's repository after it has stored it. The gossip makes a new node known.
SETTLE_S = 0.5
#: Time between two looks at something that will settle.
LOOK_S = 0.003

# -- reports --

#: Time between two reports of a download from the registry. The first byte and the end are reported at once. Each
#: report costs two nodes a millisecond of CPU time.
REPORT_S = 0.5
#: Another node takes over if no report arrives for this long. A pause of the download is no reason: only the node knows
#: whether its other downloads use up the link. A restarting mirror has as long to come back.
LEASE_S = 3.0
#: Time between two reports of a download from another node.
REPORT_CHILD_S = LEASE_S / 2
#: Thousands of nodes may need one layer. So nodes that wait in vain or copy the layer are told to pause, for this long
#: at most. A node with the complete content can be chosen as a parent for as long. After that, the others know it from
#: its filter.
MAX_PAUSE_S = messages.MAX_PAUSE_S
#: How long to remember something after its last sign: a digest, a registry that refuses it, or nodes that don't
#: respond.
MEMORY_S = 30.0

# -- the choice of a parent --

#: Maximum number of children of a node for one digest, and for content up to `SMALL_BYTES`.
CHILDREN, SMALL_CHILDREN = 2, 64
#: In a *chain* each node has one child, so each link carries the content once. A second child halves the speed of all
#: nodes behind it, but one more hop costs only about a piece. So nodes form a chain if the content has this many bytes
#: for each of them.
MIN_HOP_BYTES = 4 * PIECE_BYTES
#: A chain forks if no waiting node has got bytes for this long. That is enough to notice a dead node, and to hear that
#: the chain's end has overtaken a node that waits for it.
CHAIN_TIMEOUT_S = LEASE_S + REPORT_CHILD_S
#: Up to this many nodes also avoid second children for smaller content, since the hops of several layers overlap.
MAX_SHORT_CHAIN = 8
#: They do so until no node has got its first bytes for this long. A node that has refused a child gets no other one for
#: as long.
PATIENCE_S = 0.4
#: A zone's tree is *stuck* if none of its nodes has got its first bytes, or a parent that can't refuse, for
#: `OVERDUE_S`. On slow links that is `SLOW_START` times the shortest wait for the first bytes, up to `MAX_PAUSE_S`.
#: A node that has waited as long is then *overdue*. Even a busy parent accepts it, also one in another zone, until it
#: has `MAX_CHILDREN` children for the digest.
MAX_CHILDREN, OVERDUE_S, SLOW_START = 4, 2.0, 3.0
#: A root that has agreed to download something is asked again after this long.
CONFIRMED_S = 1.0
#: A node loses its children if it gets less than `SLOW_SHARE` of what its parent could send it, and is `BEHIND_S` and
#: `BEHIND_BYTES` behind. Speeds are measured over at least `PERIOD_S`. A mistake costs little: the node becomes a leaf.
SLOW_SHARE, BEHIND_S, BEHIND_BYTES, PERIOD_S = 0.75, 0.5, 4 * PIECE_BYTES, 1.0

# -- reaching a coordinator --

#: Number of members that can be coordinators: those that started first, since all other nodes know them. New nodes,
#: which often pull the same images at the same time, may not know each other yet.
COORDINATORS = 32
#: How often a node checks whether it can share downloads, and tells the others if that has changed.
ANNOUNCE_S = 5.0
#: A coordinator holds a request for `HOLD_S` at most before it responds. It holds at most `MAX_HELD` of them.
HOLD_S, MAX_HELD = 2.0, 512
#: Time limit for the response of a coordinator, in addition to the hold.
CALL_S = 1.0
#: A coordinator may ask the root before it responds. A frozen root must not make the coordinator look dead.
CONFIRM_S = 0.75 * CALL_S
#: A crashed coordinator delays a pull by the time limit for a new connection. So a request for a parent has this lower
#: limit, unless a coordinator has just failed: then the cause may be a long distance.
CONNECT_S = 0.2
#: A request that may be held uses no connection that was idle for this long. If the coordinator's machine has crashed,
#: a new connection fails after `CONNECT_S`, but a request on an old one waits for `HOLD_S` and `CALL_S`.
IDLE_S = 1.0
#: If this many coordinators don't respond, the cause is probably this node's network. Then it asks none for `MEMORY_S`.
MAX_TRIED = 3
