from fdn.events.reorder_buffer import EventReorderBuffer


def test_in_order_once_the_gap_is_closed():
    events: EventReorderBuffer[str] = EventReorderBuffer(2.0, 10)
    assert events.take("a", 1, 1, "one", 0.0) == ["one"]
    assert events.take("a", 1, 3, "three", 0.0) == []
    assert events.take("b", 1, 1, "other", 0.0) == ["other"]
    assert events.next_deadline() == 2.0
    assert events.take("a", 1, 2, "two", 1.0) == ["two", "three"]
    assert events.next_deadline() is None


def test_a_gap_that_stands_is_given_up_and_what_comes_later_dropped():
    events: EventReorderBuffer[int] = EventReorderBuffer(2.0, 10)
    assert events.take("a", 1, 3, 3, 0.0) == []
    assert events.take("a", 1, 6, 6, 1.0) == []
    assert events.expire(1.9) == []
    assert events.expire(2.0) == [3]
    assert events.next_deadline() == 4.0
    assert events.expire(4.0) == [6]
    assert events.take("a", 1, 5, 5, 4.0) == []
    assert (events.lost, events.late) == (4, 1)


def test_a_late_receiver_does_not_wait_for_earlier_events():
    events: EventReorderBuffer[int] = EventReorderBuffer(2.0, 10)
    assert events.take("a", 1, 500, 500, 0.0) == [500]
    assert events.take("a", 1, 502, 502, 0.0) == []
    assert events.take("a", 1, 501, 501, 0.0) == [501, 502]
    assert events.lost == 0


def test_each_incarnation_counts_from_one():
    events: EventReorderBuffer[str] = EventReorderBuffer(2.0, 10)
    assert events.take("a", 1, 2, "held", 0.0) == []
    assert events.take("a", 2, 1, "new", 0.0) == ["held", "new"]
    assert events.take("a", 1, 1, "old", 0.0) == []
    assert events.next_deadline() is None


def test_no_more_is_held_back_than_allowed():
    events: EventReorderBuffer[int] = EventReorderBuffer(2.0, 2)
    assert events.take("a", 1, 2, 2, 0.0) == []
    assert events.take("b", 1, 2, 2, 0.0) == []
    assert events.take("a", 1, 4, 4, 0.0) == [2, 4]
    assert events.take("b", 1, 1, 1, 0.0) == [1, 2]
