from fdn.metrics.readings import MetricValues, accumulate, readings_delta


def readings(count, level):
    return {"a_total": MetricValues("counter", {(): count}), "b": MetricValues("gauge", {(): level})}


def test_counters_change_by_their_increase_and_gauges_keep_their_last_value():
    assert readings_delta(readings(7, 3), readings(5, 1), keep_idle=False) == readings(2, 3)
    assert readings_delta(readings(2, 3), readings(5, 1), keep_idle=False) == readings(2, 3)  # the counter was reset
    assert list(readings_delta(readings(5, 0), readings(5, 0), keep_idle=False)) == ["b"]
    total = readings(5, 1)
    accumulate(total, readings(2, 3))
    assert total["b"].ranges.pop(()) == (1, 3)
    assert total == readings(7, 3)
