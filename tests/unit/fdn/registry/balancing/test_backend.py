import pytest

from fdn.registry.balancing.backend import Backend, Backends


def test_a_newcomer_gets_its_share_little_by_little() -> None:
    backend = Backend("n1", weight=4.0, since=100.0, slow_start_s=10.0)
    assert [backend.weight(now) for now in (100.0, 105.0, 109.0, 110.0, 200.0)] == pytest.approx(
        [0.4, 2.0, 3.6, 4.0, 4.0]
    )


def test_backends_are_even_with_equal_weights_and_no_slow_start() -> None:
    assert Backends([Backend("a", 2.0), Backend("b", 2.0)], 0.0).even
    assert not Backends([Backend("a", 2.0), Backend("b", 1.0)], 0.0).even
    assert not Backends([Backend("a", slow_start_s=5.0), Backend("b", slow_start_s=5.0)], 0.0).even
