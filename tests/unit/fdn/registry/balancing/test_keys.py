import collections

from fdn.registry.balancing.backend import Backend, Backends
from fdn.registry.balancing.strategies import LOAD_MAX, backend_of_key
from fdn.runtime.data.send_options import node_of_key


def backends(count: int = 10) -> Backends:
    return Backends([Backend(f"n{n}") for n in range(count)], 0.0)


def test_a_key_has_the_same_instance_as_every_other_message_of_it() -> None:
    idle = backends()
    for key in ("a", "b", b"c"):
        assert backend_of_key(key, idle, 0.0).node == node_of_key(key, [backend.node for backend in idle])


def test_many_keys_are_spread() -> None:
    idle = backends()
    counts = collections.Counter(backend_of_key(f"user-{n}", idle, 0.0).node for n in range(20_000))
    assert max(counts.values()) <= 1.1 * 2000


def test_no_backend_gets_far_more_than_its_share_and_overflow_is_routed_consistently() -> None:
    busy = backends()
    for _ in range(1000):  # all of one key, none of which ends
        backend_of_key("hot", busy, 0.0).calls += 1
    loads = sorted((backend.calls for backend in busy), reverse=True)
    assert loads[0] <= LOAD_MAX * 100 + 1
    assert loads[7:] == [0, 0, 0] or loads[8:] == [0, 0]  # who comes late in the key's order has nothing of it


def test_when_one_goes_only_its_keys_move() -> None:
    before, after = backends(10), backends(9)
    moved = 0
    for n in range(2000):
        was, now = backend_of_key(str(n), before, 0.0).node, backend_of_key(str(n), after, 0.0).node
        moved += was != now
        assert was == now or was == "n9"
    assert 100 < moved < 300
