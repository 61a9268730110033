"""The limits of a request for content of the peers. Durations are in seconds."""

from app.herd.settings import COORDINATOR_TIMEOUT_S, MAX_HOLD_S, PROGRESS_TTL_S
from app.peers.messages import MAX_PAUSE_S
from app.source import DOWNLOAD_SLOTS

_KIB, _MIB = 1024, 1024 * 1024

# -- when another source is chosen --

#: A holder is *slow* if its response to a probe or its first bytes take longer than this, or if it then sends less than
#: `MIN_PROGRESS_BYTES` in this time. A healthy one may need 0.1 s to check a layer, and 0.25 s to find no free upload
#: slot. Only the time in which this node waits for the holder counts, since the client may be slow too.
#: Case: `test_holders_freeze`.
HOLDER_TIMEOUT_S = 1.0
#: If a body gets no byte for this long, the mirror tests whether the source's machine is still there.
#: Case: `test_the_only_holder_vanishes`.
SILENCE_TIMEOUT_S = 0.5
#: A holder must send this much in each `HOLDER_TIMEOUT_S`: about 1 Mbit/s. Case: `test_a_better_holder_appears`.
MIN_PROGRESS_BYTES = 128 * _KIB
#: A parent is slow if it pauses for this many times the registry's longest pause so far. The result is at least
#: `PROGRESS_TTL_S`, and at most `NODE_STALL_TIMEOUT_S` of the herd's settings. Case: `test_a_registry_with_long_gaps`.
PARENT_GAP_FACTOR = 3.0
#: A source drops out if it breaks off this often in a row, each time after less than `MIN_USEFUL_BYTES`.
#: Case: `test_a_holder_breaks_off`.
MAX_BREAKS = 2
#: A body that ends early was worth its request if it has brought this much. containerd writes as much at once.
MIN_USEFUL_BYTES = _MIB
#: Maximum number of holders that a request uses. If all are slow, each has had its turn within `LAST_HOLDER_TIMEOUT_S`.
MAX_HOLDERS = 16
#: The longest random pause between two rounds. It is shorter than the wait for an upload slot, so a free one is found.
MAX_ROUND_DELAY_S = 0.2

# -- when no source is left --

#: A holder drops out if it has sent nothing for this long. The deadline usually ends the request much earlier.
#: Case: `test_the_only_holder_stays_silent`.
LAST_HOLDER_TIMEOUT_S = 20.0
#: A holder that can't be connected to stays for this long, unless a check shows earlier that the registry delivers.
#: Case: `test_the_only_holder_fails_in_an_outage`.
LOST_HOLDER_TIMEOUT_S = 3.0
#: A parent that does not respond for this long is *out of reach*. The coordinator names it only while it reports, so
#: the cause is probably the way from this node. Case: `test_a_root_behind_a_firewall`.
LOST_PARENT_TIMEOUT_S = 2 * PROGRESS_TTL_S
#: Time limit for a wait for a parent that is unlikely to succeed: a source has dropped out, a parent refuses, or the
#: content is no known layer. Case: `test_short_wait`. Case: `test_parent_refuses_a_layer`.
SHORT_WAIT_TIMEOUT_S = 20.0
#: If a manifest is refused this often, it always will be: the parent has it from a different repository, or from a
#: private one. Case: `test_the_same_image_in_two_repositories`.
MAX_MANIFEST_REFUSALS = 4
#: After this many refusals, the request stops asking the coordinator about a busy holder. Case: `test_one_upload_slot`.
MAX_BUSY_REFUSALS = 7

# -- what containerd does --

#: containerd fails a pull after four responses in a row without a byte, or after three at a later offset than 0. So a
#: layer may free its download slot this often. It must be able to do so twice: a download that this node takes over
#: passes containerd's queue first to the mirror, and then to the registry.
MAX_EMPTY = 2
#: containerd 2.4 goes to the registry if the head of a response takes 30 s. So a request for a layer gets the head
#: after this time, and goes on waiting for the body. Case: `test_all_slots_wait_for_minutes`.
EARLY_HEAD_DELAY_S = 15.0
#: After this long without a byte of the image, containerd is sent to the registry. It would cancel the pull after five
#: minutes (`image_pull_progress_timeout`). The limit is high, because all download slots of a child may wait for
#: layers that the root downloads later. Case: `test_other_layers_arrive`.
IDLE_PULL_TIMEOUT_S = 180.0
#: A request that should end, but can't get another empty response, waits this long: a parent may have its layer.
#: Case: `test_waiting_layers_free_their_slots`.
SLOT_TIMEOUT_S = 5.0

# -- the order of the layers; see `order.py` --

#: A pull with fewer layers keeps containerd's order: any two nodes have a layer in common in their download slots.
#: Case: `test_a_small_pull`.
MIN_ORDERED_LAYERS = 2 * DOWNLOAD_SLOTS
#: So does a pull with fewer bytes. It would notice the further requests, and no node waits long for it.
#: Case: `test_a_small_pull`.
MIN_ORDERED_BYTES = 64 * _MIB
#: A layer may be this many places ahead of one that still waits. containerd often mixes neighbours that far, and a
#: lower limit would spend the few empty responses on them.
MAX_LAYERS_AHEAD = 6
#: Later pulls overtake a requeued layer. A pull is ordered only if they need at most this share of its bytes, or it
#: could miss its deadline. Case: `test_a_larger_pull_follows`.
MAX_OVERTAKING_SHARE = 0.25
#: For how long after the first layer's request the others wait until containerd has queued all. A busy node needs 1 s.
#: The model of containerd queues all at once, so only real pulls show this, such as `many-layers` of `bench.herd`.
QUEUE_TIMEOUT_S = 2.0
#: Time between two looks at that queue.
QUEUE_INTERVAL_S = 0.02

# -- waiting for a parent --

#: While containerd needs one of its download slots for something from the registry, a waiting request gets an empty
#: response after this time. That frees its slot. Case: `test_waiting_layers_free_their_slots`.
MIN_HOLD_S = 0.1
#: The pause before a parent that has refused a request is asked again. It is short, because a parent refuses new
#: content until containerd has recorded its repository. It doubles, up to `MAX_HOLD_S`, if the parent refuses a forced
#: request. Case: `test_the_same_image_in_two_repositories`. Case: `test_one_upload_slot`.
MIN_REFUSAL_DELAY_S = 0.02

# -- probes --

#: Maximum number of running probes. 100 requests per second with three probes each need some dozen at a time. Above the
#: limit, peers are not asked, and count as busy.
MAX_PROBES = 512
#: Maximum number of candidates to rank. About a dozen of them are asked. If more peers match, nearly all of them have
#: the content, and ranking thousands would block the hub.
MAX_RANKED = 24

# -- bodies --

#: A small blob that is not here after this time is hashed while it is sent, so that containerd gets a head in time.
#: Case: `test_a_small_layer_takes_long`.
BUFFERING_TIMEOUT_S = 10.0
#: Memory for small blobs. If it is used up, they are hashed while they are sent. There is as much again for bodies from
#: several holders, which otherwise come from one, and for manifests, which otherwise are not found.
MAX_BUFFERED_BYTES = 32 * _MIB
#: A body may come from this many holders at once. A fourth gains little. Case: `test_two_holders`.
MAX_PARALLEL = 3
#: Above this speed, one holder is enough. Its bytes stay in the kernel, which costs less than stripes in memory.
#: Case: `test_two_holders`.
FAST_BYTES_PER_S = 80_000_000
#: The speed is known after this many bytes of a body. More holders are used only if at least as many are left.
#: Case: `test_two_holders`.
SAMPLE_BYTES = 8 * _MIB
#: On a slow link, the speed is known after this time. Case: `test_two_holders`.
SAMPLE_TIMEOUT_S = 0.5
#: More holders are used only if this share of the time was spent waiting for the peer, not for the client.
#: Case: `test_a_slow_client`.
MIN_WAITING_SHARE = 0.5
#: Size of a stripe. A slow link needs about 100 ms for it, which is much longer than the round trip of its request.
STRIPE_BYTES = 2 * _MIB
#: Maximum number of stripes in memory for each holder: one is being downloaded, and one waits to be sent.
STRIPES_PER_HOLDER = 2
#: While a holder needs this many times as long for a stripe as the fastest one, it gets no further stripes.
#: Case: `test_two_holders`.
MAX_STRIPE_SLOWDOWN = 4

assert max(EARLY_HEAD_DELAY_S + MAX_PAUSE_S, SHORT_WAIT_TIMEOUT_S + MAX_HOLD_S) + COORDINATOR_TIMEOUT_S < 30, (
    "containerd 2.4 needs a head in 30 s"
)
assert IDLE_PULL_TIMEOUT_S + MAX_PAUSE_S + SLOT_TIMEOUT_S < 300, (
    "containerd cancels a pull after five minutes without a byte"
)
assert MIN_HOLD_S < MAX_HOLD_S < PROGRESS_TTL_S, "a waiting node must be heard within its lease"
