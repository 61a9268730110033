"""Sends invalid gossip at a steady rate: `python -m tests.stress.flood HOST PORT PACKETS_PER_S SECONDS`.

There are four kinds of packets in equal numbers: random bytes, truncated packets, packets with some changed bytes, and
compressed random bytes. The changed packets have the largest effect, because some announce members that do not exist. A
compressed packet takes a hundred times the CPU time of the others.
"""

import socket
import sys
import time
from collections.abc import Iterator
from random import Random

from tests.golden.files import golden, golden_names
from tests.gossip.wire.compression import compressed

#: Valid packets of a real Serf agent.
_RECORDED = [golden(name) for kind in ("serf-0.9.4", "serf-0.9.4-encrypted") for name in golden_names(f"{kind}/data")]
_PAUSE_BETWEEN_BURSTS_S = 0.01


def invalid_packets(rng: Random) -> Iterator[bytes]:
    """Yield packets forever."""
    compressed_packets = [compressed(rng.randbytes(980)) for _ in range(50)]
    while True:
        yield rng.randbytes(rng.randrange(1400))

        packet = rng.choice(_RECORDED)
        yield packet[: rng.randrange(len(packet))]

        changed = bytearray(rng.choice(_RECORDED))
        for _ in range(rng.randrange(1, 5)):
            changed[rng.randrange(len(changed))] = rng.randrange(256)
        yield bytes(changed)

        yield rng.choice(compressed_packets)


def main() -> None:
    """Send the packets in bursts. If a burst was late, the next ones follow faster, so that the rate is right."""
    host = sys.argv[1]
    port, packets_per_s, seconds = map(int, sys.argv[2:])
    source = invalid_packets(Random(1))
    started_at = time.monotonic()
    sent = 0
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as out:
        while (elapsed := time.monotonic() - started_at) < seconds:
            for _ in range(int(elapsed * packets_per_s) - sent):
                out.sendto(next(source), (host, port))
                sent += 1
            time.sleep(_PAUSE_BETWEEN_BURSTS_S)
    print(f"flood finished: {sent} packets in {elapsed:.1f} s", flush=True)


if __name__ == "__main__":
    main()
