"""The main limits of this package's rules. Users choose only `--max-slowdown`."""

from app.limits import PIECE_BYTES

# -- when a pull is late (`lag.py`) --

#: Each pull may lag by this many seconds on top of `--max-slowdown`. Users are promised at most 10 s on top, which
#: leaves a late pull 4 s to check the registry and to become a canary.
SLACK_S = 6.0
#: Even a pull that is late when it gets its first download slot tries its peers for this long, to learn their speed.
#: Otherwise a small image would come from the registry although a fast peer has it.
#: Case: `test_a_late_queued_pull_still_tries_its_fast_holder`.
MIN_PEER_TRIAL_S = 0.5
#: If more nodes than this are pulling, they are a *fleet*, and may lag longer; see `fleet_factor`.
MAX_SMALL_ROLLOUT_NODES = 8
#: A pull that begins up to this much later than another can still request its layers first, and get the download slots.
MAX_OVERTAKE_S = 1.0
#: A pull remembers this many other pulls of its node (*rivals*). Forgetting one only makes the deadline earlier.
MAX_RIVALS = 32
#: Maximum number of rivals' parts that all pulls together read in one tick. Without a limit, a few pulls of 999 layers
#: make a tick take longer than its interval. This many take about 15 ms to read, and are enough for 20 pulls of 50
#: layers. Leaving parts out only makes the deadline earlier.
MAX_RIVAL_PARTS = 20_000

# -- the expected rate (`estimate.py`) --

#: The expected rate while nothing is known. Peers that are much slower than this make the node try the registry.
DEFAULT_RATE = 10_000_000
#: A sample that lasts this long is *steady*. A shorter one is mostly round trips, and looks slow even at a fast
#: registry.
MIN_STEADY_S = 2.0
#: A sample that has this many bytes, or is steady, is *solid*: it shows that the registry is at least that fast. Other
#: samples count only if there is no solid one.
MIN_SOLID_BYTES = 4 * PIECE_BYTES
#: It takes this many slow samples to lower the expected rate, because one or two nodes may just have slow links.
SAMPLES_TO_LOWER_RATE = 3

# -- the canaries (`canaries.py`) --

#: This many late nodes may try the registry before any canary has shown that it is fast.
FIRST_CANARIES = 1
#: This many more may follow each canary that is fast enough, and are then canaries too. Each may download the whole
#: image once more.
FOLLOWERS_PER_CANARY = 3
#: A late node follows only canaries that get this share of its break-even rate. Slower ones may have filled the uplink.
MIN_SHARE_TO_FOLLOW = 0.25
#: A canary keeps its place for at least this long, so that its sample is steady before another node replaces it.
CANARY_TTL_S = MIN_STEADY_S + 1.0
#: After that, it keeps the place only while it gets this share of what a node gets alone. A slower canary may have a
#: bad link, so another node should try.
MIN_SHARE_TO_STAY_CANARY = 0.25

# -- the reports (`exchange.py`, `aggregator.py`) --

#: A node that pulls pauses this long between two reports, or longer if the aggregator asks for it.
RATE_REPORT_PAUSE_S = 0.4
#: The longest pause that the aggregator asks for, and that a node accepts.
MAX_PAUSE_S = 10.0
#: Maximum number of registries in a table. Any pod can send the mirror requests that name invented ones.
MAX_RATED_REGISTRIES = 256
#: Maximum number of pulling nodes and canaries that an aggregator remembers, for all registries together.
MAX_REMEMBERED_NODES = 16_384

# -- when a root is slow (`pace.py`) --

#: A download from the registry *loses time* while it gets less than this share of the expected rate.
MIN_DOWNLOAD_SHARE = 0.25
#: A download counts as slow when it has lost this much time.
MAX_LOST_S = 2.0
#: On top of `MAX_LOST_S`, a download may lose this share of its expected duration. A long download meets longer pauses,
#: and replacing the root because of one would cost a second download of much of the image. The case `huge-layer` of
#: `bench/slowdown` shows that.
MAX_LOST_SHARE = 0.05
