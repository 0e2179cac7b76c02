from fdn.transports.buffer_ownership import can_change
from fdn.transports.copy_pool import copy_of
from fdn.transports.leases import address_of

SIZE = 300_001


def test_a_copy_is_constant_and_its_memory_is_reused_only_after_its_last_view():
    first = memoryview(copy_of(memoryview(bytearray(b"a" * SIZE))))
    memory, tail = address_of(first), first[-1:]
    del first
    second = copy_of(b"b" * SIZE)
    assert (bytes(tail), bytes(second), can_change(second)) == (b"a", b"b" * SIZE, False)
    del tail
    assert address_of(copy_of(bytes(SIZE))) == memory
