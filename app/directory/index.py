"""A bit-sliced index that searches thousands of Bloom filters at once.

The filters are the columns of a bit matrix: row `p` contains bit `p` of every filter. A lookup reads the eleven rows of
a key and combines them with AND, as big integers. The bits that remain are the filters that may contain the key. This
takes microseconds for any number of filters (bit-sliced signatures: Goodwin et al., "BitFunnel", 2017).

With 5,000 filters, it takes 0.8 ms to read or write a column, because each of its bits is in another cache line. So the
index also keeps the filters themselves, and if a filter has a few more keys than before, it writes only their bits.
"""

import re
from collections.abc import Sequence
from random import Random
from typing import Generic, TypeVar

from app.directory import bloom
from app.directory.bloom import Bloom

_BLOCK_ROWS = 1 << 12
_FIRST_STRIDE = 8  # bytes per row, enough for 64 filters
#: If a filter has more new bits, it is faster to write the whole column.
_FEW_BITS = 1000

# Tables for `bytes.translate`, one for each bit number: they clear the bit, and turn the character "1" into it.
_CLEAR = [bytes(byte & ~(1 << bit) & 0xFF for byte in range(256)) for bit in range(8)]
_FROM_DIGIT = [bytes(1 << bit if byte == 0x31 else 0 for byte in range(256)) for bit in range(8)]

K = TypeVar("K")


class SlicedFilters(Generic[K]):
    """All filters of one size, as the columns of a bit matrix. Each filter has a numbered slot; free slots are reused.

    The matrix consists of bytearrays. An extended slice reads or writes eight columns at once, so that a whole filter
    is copied in a fraction of a millisecond. To make room for more filters, the rows are widened, one block
    after another. To widen all rows at once would block the process for 40 ms with 5,000 filters of 2^15 bits.
    """

    def __init__(self, log2: int) -> None:
        self.log2 = log2
        self.owners: dict[int, K] = {}  # by slot
        self.filters: dict[int, Bloom] = {}  # by slot
        self.live = 0  # mask of the slots that lookups search
        self.zones: dict[str, int] = {}  # masks of the slots whose owners are in each zone
        self._rows = 1 << log2
        self._blocks = [bytearray(_BLOCK_ROWS * _FIRST_STRIDE) for _ in range(self._rows // _BLOCK_ROWS)]
        self._strides = [_FIRST_STRIDE] * len(self._blocks)  # bytes per row in each block
        self._used = 0  # number of slots that were ever taken, including those that are free again
        self._free: list[int] = []

    def take_slot(self, owner: K) -> int:
        """Return a slot for a filter. Lookups don't search it until `mark`. It may have old bits until `put`."""
        if self._free:
            slot = self._free.pop()
        else:
            self._grow()
            slot = self._used
            self._used += 1
        self.owners[slot] = owner
        return slot

    def free_slot(self, slot: int) -> None:
        self.mark(slot, live=False, zone="")
        del self.owners[slot]
        self.filters.pop(slot, None)
        self._free.append(slot)

    def mark(self, slot: int, *, live: bool, zone: str) -> None:
        """Set whether lookups search the slot, and the zone of its owner (empty if the owner has none)."""
        one = 1 << slot
        self.live = self.live | one if live else self.live & ~one
        self.zones = {name: others for name, mask in self.zones.items() if (others := mask & ~one)}
        if zone:
            self.zones[zone] = self.zones.get(zone, 0) | one

    def put(self, slot: int, filter_: Bloom, *, merge: bool) -> None:
        """Set a slot's filter, and keep this object. With `merge`, add the bits of the old filter to it."""
        known = self.filters.get(slot)
        bits = int.from_bytes(filter_.bits, "little")
        before = 0 if known is None else int.from_bytes(known.bits, "little")
        if merge:
            bits |= before
            filter_.bits[:] = bits.to_bytes(self._rows // 8, "little")
        self.filters[slot] = filter_
        new = bits & ~before
        if known is not None and bits & before == before and new.bit_count() <= _FEW_BITS:
            self.add(slot, [found.start() for found in re.finditer("1", f"{new:b}"[::-1])])
            return
        byte, bit = divmod(slot, 8)
        column = f"{bits:0{self._rows}b}"[::-1].encode().translate(_FROM_DIGIT[bit])
        for number, (block, stride) in enumerate(zip(self._blocks, self._strides, strict=True)):
            mine = int.from_bytes(column[number * _BLOCK_ROWS : (number + 1) * _BLOCK_ROWS], "little")
            others = int.from_bytes(block[byte::stride].translate(_CLEAR[bit]), "little")
            block[byte::stride] = (mine | others).to_bytes(_BLOCK_ROWS, "little")

    def add(self, slot: int, positions: list[int]) -> bool:
        """Add a key to a slot's filter. Returns True if the filter changed."""
        mask = self._rows - 1
        byte = slot >> 3
        one = 1 << (slot & 7)
        changed = False
        for position in positions:
            number = (position & mask) // _BLOCK_ROWS
            block = self._blocks[number]
            at = position % _BLOCK_ROWS * self._strides[number] + byte
            if not (held := block[at]) & one:
                block[at] = held | one
                changed = True
        return changed

    def match(self, positions: list[int], among: int) -> int:
        """Return the mask of those slots in the mask `among` whose filters have all these bits."""
        mask = self._rows - 1
        blocks = self._blocks
        strides = self._strides
        length = (self._used + 7) >> 3
        found = among
        number_of = int.from_bytes
        for position in positions:
            if not found:
                break
            number = (position & mask) // _BLOCK_ROWS
            at = position % _BLOCK_ROWS * strides[number]
            found &= number_of(blocks[number][at : at + length], "little")
        return found

    def _grow(self) -> None:
        """Widen some blocks. This starts when half of the slots are used, and ends when the last one is taken."""
        stride = self._strides[-1]  # the old width, because the last block is widened last
        half = 4 * stride
        due = len(self._blocks) * (self._used + 1 - half) // half
        for number in range(self._strides.count(2 * stride), due):
            self._blocks[number] = _widened(self._blocks[number], stride)
            self._strides[number] = 2 * stride


def _widened(block: bytearray, stride: int) -> bytearray:
    """Return the block with twice as many bytes per row."""
    # Working by row instead of by column makes the cost independent of the number of filters.
    pad = bytes(stride)
    return bytearray().join(part for at in range(0, len(block), stride) for part in (block[at : at + stride], pad))


class FilterIndex(Generic[K]):
    """Filters of all sizes, by owner. An owner has one filter. Lookups find only live owners.

    `get`, `add`, `mark`, `has` and `size` raise `KeyError` if the owner has no filter.
    """

    def __init__(self) -> None:
        self._sizes: dict[int, SlicedFilters[K]] = {}  # by log2 of the bits
        self._slots: dict[K, tuple[SlicedFilters[K], int]] = {}

    def __contains__(self, owner: K) -> bool:
        return owner in self._slots

    def put(self, owner: K, filter_: Bloom, *, merge: bool = False) -> None:
        """Set the owner's filter. With `merge`, also keep the old bits if the size is equal. Call `mark` afterwards."""
        log2 = filter_.log2
        if owner in self._slots and self.size(owner) != 1 << log2:
            self.remove(owner)
        if owner not in self._slots:
            if log2 not in self._sizes:
                self._sizes[log2] = SlicedFilters(log2)
            self._slots[owner] = self._sizes[log2], self._sizes[log2].take_slot(owner)
        filters, slot = self._slots[owner]
        filters.put(slot, filter_, merge=merge)

    def get(self, owner: K) -> Bloom:
        """Return the owner's filter. It is not copied."""
        filters, slot = self._slots[owner]
        return filters.filters[slot]

    def add(self, owner: K, fingerprint: int) -> bool:
        """Add a key to the owner's filter. Returns True if the filter changed."""
        filters, slot = self._slots[owner]
        filters.filters[slot].add(fingerprint)
        return filters.add(slot, bloom.positions(fingerprint))

    def mark(self, owner: K, *, live: bool, zone: str) -> None:
        """Set whether lookups find the owner, and its zone (empty if it has none)."""
        filters, slot = self._slots[owner]
        filters.mark(slot, live=live, zone=zone)

    def remove(self, owner: K) -> None:
        """Remove the owner. Does nothing if it is not there."""
        if owner in self._slots:
            filters, slot = self._slots.pop(owner)
            filters.free_slot(slot)
            if not filters.owners:
                del self._sizes[filters.log2]

    def match(self, fingerprint: int) -> list[K]:
        """Return the live owners whose filters may contain the key, in no particular order."""
        return _take(self._found(fingerprint), len(self._slots))

    def sample(self, fingerprint: int, maximum: int, rng: Random, zone: str = "") -> list[K]:
        """Return up to `maximum` of the owners that `match` finds, chosen at random. Those in `zone` come first."""
        near, far = [], []
        for mask, filters in self._found(fingerprint):
            if nearby := mask & filters.zones.get(zone, 0):
                near.append((nearby, filters))
            far.append((mask ^ nearby, filters))
        chosen = _draw(near, maximum, rng) if near else []
        return chosen + _draw(far, maximum - len(chosen), rng)

    def has(self, owner: K, fingerprint: int) -> bool:
        """Return whether the owner's filter may contain the key. The owner need not be live."""
        return fingerprint in self.get(owner)

    def size(self, owner: K) -> int:
        return 1 << self._slots[owner][0].log2

    def count(self, fingerprint: int) -> int:
        """Return the number of live owners whose filters may contain the key."""
        return sum(mask.bit_count() for mask, _ in self._found(fingerprint))

    def live(self) -> int:
        """Return the number of filters that lookups search."""
        return sum(filters.live.bit_count() for filters in self._sizes.values())

    def _found(self, fingerprint: int) -> list[tuple[int, SlicedFilters[K]]]:
        positions = bloom.positions(fingerprint)
        return [(filters.match(positions, filters.live), filters) for filters in self._sizes.values()]


def _draw(parts: Sequence[tuple[int, SlicedFilters[K]]], maximum: int, rng: Random) -> list[K]:
    """Return up to `maximum` consecutive owners from a random start, so that all are equally likely."""
    counts = [mask.bit_count() for mask, _ in parts]
    total = sum(counts)
    if total > maximum > 0:
        rank = int(rng.random() * total)
        at = 0
        while rank >= counts[at]:
            rank -= counts[at]
            at += 1
        mask, filters = parts[at]
        from_there = mask & (2 << _select(mask, counts[at], rank)) - 1
        parts = [(from_there, filters), *parts[at + 1 :], *parts[: at + 1]]
    return _take(parts, maximum)


def _take(parts: Sequence[tuple[int, SlicedFilters[K]]], maximum: int) -> list[K]:
    """Return the first `maximum` owners from these masks, beginning at the highest bit of each."""
    chosen: list[K] = []
    for mask, filters in parts:
        while mask and len(chosen) < maximum:
            slot = mask.bit_length() - 1
            mask ^= 1 << slot
            chosen.append(filters.owners[slot])
    return chosen


def _select(mask: int, count: int, rank: int) -> int:
    """Return the position of the set bit that has `rank` set bits above it ("select" on succinct bit vectors)."""
    offset = 0
    while count > 1:
        half = mask.bit_length() >> 1
        high = mask >> half
        upper = high.bit_count()
        if rank < upper:
            mask = high
            count = upper
            offset += half
        else:
            mask ^= high << half
            count -= upper
            rank -= upper
    return offset + mask.bit_length() - 1
