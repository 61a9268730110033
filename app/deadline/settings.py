"""The limits of the deadline. Users choose only its factor, `--max-slowdown`."""

#: Each pull may lag by this many seconds on top of `--max-slowdown`. The docs promise 10 s. The other 4 s are needed to
#: check the registry, and to become a canary.
SLACK_S = 6.0
#: Even a pull that is late when it gets its first download slot tries its peers for this long, to learn their speed.
#: Otherwise a small image would come from the registry although its holder is fast.
#: Case: `test_a_queued_pull_with_a_fast_holder`.
MIN_SAMPLE_S = 0.5
#: If more nodes than this are pulling, they are a fleet, and may lag longer; see `fleet_factor`.
MAX_SMALL_ROLLOUT_NODES = 8

#: Another pull counts as ahead in containerd's download queue if it began before this pull requested its layers, but at
#: most this long after this pull began.
MAX_OVERTAKE_S = 1.0
#: A pull remembers this many other pulls of its node (*rivals*). Forgetting one only makes the deadline earlier.
MAX_RIVALS = 32
#: Maximum number of rivals' parts that all pulls together read in one tick, which takes 15 ms. Without a limit, a few
#: pulls of 999 layers make a tick take longer than its interval. The value is enough for 20 pulls of 50 layers. Leaving
#: parts out only makes the deadline earlier.
MAX_RIVAL_PARTS = 20_000

#: A download from the registry falls behind (*loses time*) while it gets less than this share of the expected rate.
MIN_DOWNLOAD_SHARE = 0.25
#: A download counts as slow when it has lost this much time. If its node is the root, another node then replaces it.
MAX_LOST_S = 2.0
#: On top of `MAX_LOST_S`, a download may lose this share of its expected duration. A long download meets longer pauses.
#: Replacing the root because of such a pause would cost a second download of much of the image (case `huge-layer`).
MAX_LOST_SHARE = 0.05
