from fdn.transports.compression import COMPRESSED_MARK
from fdn.transports.detours import DETOUR_BYTES_MIN, DETOUR_MARKS, is_large
from fdn.transports.wire.batch import WIRE_VERSION


def test_no_batch_begins_with_a_mark():
    assert not DETOUR_MARKS & {WIRE_VERSION, COMPRESSED_MARK}


def test_attachments_count_towards_the_size():
    half = bytes(DETOUR_BYTES_MIN // 2)
    assert is_large(half, [half])
    assert not is_large(half, [half[1:]])
