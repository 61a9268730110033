"""The limits for following pulls, and of their deadline. Users choose only its factor, `--max-slowdown`."""

#: Time between two looks at the running pulls. New bytes are seen, and a deadline expires, at most this much too late.
TICK_INTERVAL_S = 0.2
#: Time between two polls of containerd's leases while a pull runs. The end of a failed pull is exact to this time.
LEASE_INTERVAL_S = 0.5
#: These polls take at most this share of the time, even if a tenant's pulls have huge leases.
MAX_LEASE_POLL_SHARE = 0.25
#: The first request of a pull waits at most this long for the list of leases. That usually takes 2 to 3 ms.
LEASE_LISTING_TIMEOUT_S = 0.25
#: containerd waits 30 s for a host's response. So an older lease does not belong to a pull that begins now.
RESOLVE_TIMEOUT_S = 35.0
#: A pull without a lease ends this long after the last sign of it. Clients make shorter pauses between two requests.
PULL_IDLE_TIMEOUT_S = 2.0
#: A client that is killed leaves its lease behind for a day. Its pull ends after this time without a byte or a request.
ABANDONED_TIMEOUT_S = 1800.0

#: Each pull may lag by this much more. Of the promised 10 s, the rest is for the check of the registry and the canary.
SLACK_S = 6.0
#: If more nodes than this are pulling, they are a fleet, and may lag longer; see `fleet_factor`.
MAX_SMALL_ROLLOUT_NODES = 8

#: A pull may be overtaken by one that begins before it has requested its layers, but at most this much later.
MAX_OVERTAKE_S = 1.0
#: A pull remembers this many other pulls of its node. Forgetting one only makes the deadline earlier.
MAX_RIVALS = 32
#: All pulls together look at this many parts of their rivals, which takes 15 ms. That is enough for 20 pulls of 50
#: layers. Leaving parts out only makes the deadline earlier.
MAX_RIVAL_PARTS = 20_000

#: A download from the registry loses time while it gets less than this share of the expected rate.
MIN_DOWNLOAD_SHARE = 0.25
#: It is slow when it has lost this much time. Another node then replaces it as the root.
MAX_LOST_S = 2.0
#: It may also lose this share of its work, since a long download meets longer pauses (case `huge-layer`).
MAX_LOST_SHARE = 0.05
