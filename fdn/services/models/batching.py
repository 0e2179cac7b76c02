"""Dynamic batching: groups the waiting requests into batches of similar length. Pure.

A batch costs its count times its longest input, because the model pads the other inputs to that length. Every batch
includes the oldest request, so no request starves.
"""

from collections.abc import Mapping, Sequence, Sized
from typing import Any, Final

import msgspec

__all__ = ("estimated_size", "next_batch")

_CHARACTERS_PER_TOKEN: Final = 4
# Padding that is always allowed: this many tokens cost about as much as one more run of a small model.
_FREE_PADDING: Final = 16


def next_batch(sizes: Sequence[int], tokens_max: int, count_max: float, padding: float) -> list[int]:
    """Return the indexes of the next batch, the shortest input first. It includes index 0, the oldest request.

    Args:
        sizes: The size of each waiting request, in order of arrival.
        tokens_max: The limit for a batch with its padding. A longer input runs alone.
        count_max: The limit for the inputs of a batch.
        padding: The share of a batch that may be padding.
    """
    batch: list[int] = []
    tokens, has_oldest = 0, False
    for index in sorted(range(len(sizes)), key=sizes.__getitem__):
        padded = (len(batch) + 1) * sizes[index]
        waste = padded - tokens - sizes[index]
        if padded > tokens_max or len(batch) >= count_max or waste > padding * padded + _FREE_PADDING:
            if has_oldest:
                break
            batch, tokens = [], 0
        batch.append(index)
        tokens += sizes[index]
        has_oldest = has_oldest or index == 0
    return batch


def estimated_size(value: Any) -> int:
    """Return the size of an input to a model without `size`: a token for four characters, or the length, or 1."""
    if isinstance(value, str):
        return len(value) // _CHARACTERS_PER_TOKEN + 1
    if isinstance(value, Mapping | msgspec.Struct):
        fields = value.values() if isinstance(value, Mapping) else msgspec.structs.astuple(value)
        return sum(estimated_size(field) for field in fields if isinstance(field, str)) or 1
    if isinstance(value, Sized) and not isinstance(value, bytes | bytearray | memoryview):
        return max(len(value), 1) if getattr(value, "ndim", 1) == 1 else 1
    return 1
