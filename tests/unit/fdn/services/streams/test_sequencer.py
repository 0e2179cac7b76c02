import msgspec

from fdn.services.log.messages import Submission
from fdn.services.log.records import LogBatch, NewEvent, events_of
from fdn.services.streams.sequencer import Sequencer


def submission(number, *ids, boot=1):
    return Submission(boot, number, [NewEvent("s", msgspec.Raw(b"\xc0"), id=id) for id in ids])


def test_a_new_leader_detects_duplicates_regardless_of_its_clock():
    first = Sequencer(1, LogBatch(), {}, 10)
    assert first.submit("n1", submission(1, "a", "a", ""), 100.0, 5.0) == [1]
    assert [(event.sequence, event.id) for event in events_of(first.cut(100.0))] == [(1, "a"), (2, "")]
    second = Sequencer(2, first.tip, first.state, 10)
    assert second.submit("n2", submission(1, "a"), 104.0, 5.0) == [0]
    assert second.submit("n2", submission(2, "a"), 1e9, 5.0) == []
    assert second.submit("n1", submission(1, "a", "a", ""), 1e9, 5.0) == [1]
    assert [(event.sequence, event.time, event.origin) for event in events_of(second.cut(50.0))] == [(3, 100.0, "n2")]


def test_ids_and_publishers_are_bounded():
    sequencer = Sequencer(1, LogBatch(), {}, 9)
    for number in range(4200):
        sequencer.submit("n1", submission(1, str(number), boot=number), 0.0, 5.0)
        sequencer.cut(0.0)
    assert (len(sequencer.state), sequencer.forgotten) == (4096 + 10, 4190)


def test_a_new_leader_knows_the_subject_of_an_id_unless_an_older_version_stored_it():
    first = Sequencer(1, LogBatch(), {}, 10)
    first.submit("n1", submission(1, "a", "b"), 0.0, 5.0)
    first.cut(0.0)
    key = min(first.state)
    time, entries = msgspec.msgpack.decode(first.state[key], type=tuple[float, list[bytes]])
    events = [NewEvent(subject, msgspec.Raw(b"\xc0"), id="b") for subject in ("s", "other")]
    for stored, expected in ((entries, [0]), (entries[:2], [0, 1])):
        second = Sequencer(2, first.tip, {key: msgspec.msgpack.encode((time, stored))}, 10)
        assert second.submit("n2", Submission(1, 1, events), 1.0, 5.0) == expected


def test_an_id_has_a_window_for_each_subject():
    def duplicates(sequencer, wall, *subjects):
        events = [NewEvent(subject, msgspec.Raw(b"\xc0"), id="7") for subject in subjects]
        found = sequencer.submit("n1", Submission(1, int(wall), events), wall, 5.0)
        sequencer.cut(wall)
        return found

    first = Sequencer(1, LogBatch(), {}, 10)
    assert duplicates(first, 1.0, "a") == []
    # The first two subjects have the same CRC-32.
    assert duplicates(first, 4.0, "plumless", "buckeroo", "a", "buckeroo") == [2, 3]
    assert duplicates(Sequencer(2, first.tip, first.state, 10), 7.0, "plumless", "a", "buckeroo") == [0, 2]
