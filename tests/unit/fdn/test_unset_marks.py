"""Marks are found wherever they are keys, and numbers or bytes that look like marks cost no walk in Python."""

import datetime
import random
import sys
from collections.abc import Callable
from typing import Any

import msgpack
import msgspec
import pytest

from fdn.messages.encoding import encode_inline
from fdn.values.unset_marks import UnsetKey, copy_marks, is_unset, may_have_marks, without_marks

MARK = b"\xdb\x00\x00\x00"
FLOATS = [it / 2 for it in range(100_000)]
TOKENS = [
    *(None, True, False, 0.5, 14_016.0, msgspec.Raw(msgpack.packb(0.5, use_single_float=True))),
    *(sign * 2**bits for sign in (1, -1) for bits in (0, 5, 7, 8, 16, 32, 63)),
    int.from_bytes(MARK),
    datetime.datetime(2030, 1, 1, tzinfo=datetime.UTC),
    *("\n" * size for size in (*range(34), 256, 65_536)),
    *((MARK + b"\x01a") * count for count in (0, 1, 50, 20_000)),
    *(msgspec.msgpack.Ext(5, (MARK * size)[:size]) for size in (1, 2, 3, 4, 8, 16, 256, 65_536)),
    *([0xDB] * count for count in (0, 15, 16, 65_536)),
    *(dict.fromkeys(range(count)) for count in (0, 15, 16, 65_536)),
]


def lines_run(work: Callable[[], object]) -> int:
    count = 0

    def trace(frame: Any, event: str, argument: Any) -> Any:
        nonlocal count
        count += event == "line" and frame.f_code.co_filename.endswith("values/unset_marks.py")
        return trace

    former = sys.gettrace()
    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(former)
    return count


@pytest.mark.parametrize("seed", range(5))
def test_a_marked_key_is_shortened_after_every_kind_of_token(seed: int) -> None:
    tokens = random.Random(seed).sample(TOKENS, len(TOKENS))
    names = ["é" * random.Random(seed + at).choice((0, 1, 16, 127)) for at in range(len(tokens))]
    marked = encode_inline([{UnsetKey(name): [it, it]} for name, it in zip(names, tokens, strict=True)])
    assert without_marks(marked) == encode_inline([{name: [it, it]} for name, it in zip(names, tokens, strict=True)])


@pytest.mark.parametrize("end", [b"\xc1", b"\xcb\x00", b"\xa3ab", b"\xc5\x00", b"\xc4\x02a", MARK, MARK + b"\x01\xff"])
def test_invalid_messagepack_keeps_its_marks(end: bytes) -> None:
    packed = b"\x81" + MARK + b"\x01a" + end
    assert without_marks(packed) == packed


def test_floats_that_look_like_marks_are_not_walked() -> None:
    rows = [{"x": it} for it in FLOATS]
    packed = encode_inline(rows)
    assert may_have_marks(packed)
    assert without_marks(packed) == packed
    assert lines_run(lambda: without_marks(packed)) < 100
    assert lines_run(lambda: copy_marks(packed, rows)) < 100


def test_a_mark_after_many_floats_is_copied() -> None:
    packed = encode_inline([FLOATS, {UnsetKey("late"): None, "given": None}])
    value = msgspec.msgpack.decode(packed)
    copy_marks(packed, value)
    assert [is_unset(key) for key in value[1]] == [True, False]
