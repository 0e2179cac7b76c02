from fdn.runtime.clocks.hybrid_clock import HybridClock, wall_ms_of


def test_the_clock_rises_regardless_of_the_system_time():
    clock = HybridClock()
    times = [clock.tick(wall_ms) for wall_ms in (1000, 1000, 900, 1001)]
    assert times == sorted({*times})
    assert [wall_ms_of(time) for time in times] == [1000, 1000, 1000, 1001]


def test_is_later_than_all_that_was_seen():
    ahead, behind = HybridClock(), HybridClock()
    behind.observe(ahead.tick(5000))
    assert behind.tick(1000) > ahead.tick(0) - 1
    assert wall_ms_of(behind.tick(1000)) == 5000


def test_no_peer_can_push_the_clock_out_of_reach():
    clock = HybridClock()
    clock.observe(2**63 - 1)
    assert wall_ms_of(clock.tick(1000)) == 1000
