"""Rows of two histories, with and without the records that an earlier release drops."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from fdn.services.log.catalog import LogCatalog
from fdn.services.log.forks import last_leadership, with_history, write_back_record
from fdn.services.log.messages import Replicate, SealedLog
from fdn.services.log.records import LogBatch, LogMetadata, LogMetadataHistory
from fdn.services.log.replication import LogReplica


def sealing(row, at=0):
    return with_history(row, row.next_version(epoch=row.epoch + 1, leader="", boot=0), at)


def led(row, boot, sealed=5, at=0):
    row = sealing(row, at)
    return with_history(row, row.next_version(leader="b", boot=boot, sealed=sealed), at)


def released(row):
    return replace(row, history=LogMetadataHistory())


EARLY = led(with_history(LogMetadata("s"), LogMetadata("s", "u", 1, copies=("a", "b", "c")), 0), boot=1, sealed=0)
TWIN = led(EARLY, boot=2, at=900)  # the lost history had a clock that was ahead
LATE = led(TWIN, boot=3)
RESTORED = led(EARLY, boot=4, at=100)


@pytest.mark.parametrize(
    ("stored", "known", "is_written_back"),
    [
        (LogMetadata("s"), LATE, True),
        (EARLY, LATE, True),
        (sealing(EARLY), LATE, True),
        (released(EARLY), released(LATE), True),
        (sealing(released(EARLY)).next_version(), released(TWIN), True),
        (EARLY.next_version(committed=(1, 9)), LATE, False),
        (LATE, EARLY, False),
        (released(LATE), EARLY, False),
        (RESTORED, TWIN, False),
        (RESTORED, LATE, False),
        (released(RESTORED), LATE, False),
        (led(released(EARLY), boot=4), released(LATE), False),
    ],
)
def test_a_later_row_goes_back_into_consensus_unless_a_leader_has_gone_on(stored, known, is_written_back):
    assert (write_back_record(stored, known, 0) is not None) == is_written_back


@pytest.mark.parametrize(
    ("known", "offered", "held", "is_taken"),
    [
        (EARLY, LATE, ["s"], True),
        (RESTORED, LATE, ["s"], False),
        (RESTORED, released(LATE), ["s"], False),
        (sealing(EARLY, at=1000), LATE, ["s"], False),
        (EARLY, released(LATE), [], True),
        (released(LATE), EARLY, [], False),
        (LATE, led(EARLY, boot=4, at=1000), [], True),
    ],
)
def test_a_member_cannot_replace_a_copys_history(known, offered, held, is_taken):
    catalog = LogCatalog(Mock(), Mock(), Mock())
    catalog.replica_names = held
    catalog.learn([known, offered])
    assert catalog.metadata("s") == (offered if is_taken else known)


@pytest.mark.parametrize(
    ("row", "ends", "commit", "discarded_after"),
    [
        (EARLY, {0: 0, 1: 6}, 5, []),  # an unacknowledged tail
        (replace(EARLY, restoring=True), {0: 0, 1: 9}, 5, []),
        (EARLY, {0: 0, 1: 6}, 6, [5]),
        (EARLY, {0: 0, 1: 7}, 0, [5]),
        (TWIN, {0: 0, 1: 5, 2: 6}, 0, [5]),
        (released(TWIN), {0: 0, 1: 5, 2: 6}, 0, [0]),
    ],
)
def test_a_copy_discards_only_committed_or_foreign_batches(row, ends, commit, discarded_after):
    LogReplica(host := Mock(), "a", 7, row, ends, commit).check_history(RESTORED)
    assert [it.args[1].incident.after for it in host.write.call_args_list] == discarded_after


@pytest.mark.parametrize("has_copy", [False, True])
def test_the_only_copy_keeps_its_history(has_copy):
    stored, known = (replace(it, copies=("b",)) for it in (RESTORED, LATE))
    assert (write_back_record(stored, known, 0, has_replica=has_copy) is not None) == has_copy


def test_a_copy_ignores_the_same_epoch_of_another_history():
    follower = LogReplica(host := Mock(), "a", 7, TWIN, {0: 0}, 0)
    follower.on_message(Replicate("s", "u", 2, "b", 1, (0, 0), 0, [LogBatch(1, 2)], boot=RESTORED.boot), 0.0)
    sealer = LogReplica(host, "a", 7, sealing(RESTORED), {0: 0}, 0)
    for sender, row in (("b", RESTORED), ("c", TWIN)):
        sealer.on_message(SealedLog("s", "u", 3, sender, (2, 9), 8, follows=last_leadership(row)), 0.0)
    assert host.mock_calls == []
