"""Single steps of the protocol. `sim cluster` tests whole histories."""

from unittest.mock import Mock

import pytest

from fdn.consensus.storage.rollback_mark import Trust
from fdn.services.log.messages import Replicate, Replicated, SealedLog, SealLog
from fdn.services.log.placement import ReplicaHealth
from fdn.services.log.records import LogBatch, LogMetadata
from fdn.services.log.replication import LogReplica

ROW = LogMetadata("s", "u", 1, epoch=3, copies=("a", "b", "c"))


def test_a_copy_reports_its_seal_after_the_sync_and_refuses_the_former_leader():
    copy = LogReplica(host := Mock(), "a", 7, ROW, {0: 0, 3: 5}, 0)
    copy.on_metadata(sealed := ROW.next_version(epoch=4))
    copy.on_message(SealLog("s", "u", 4, "b", sealed), 0.0)
    copy.on_message(Replicate("s", "u", 3, "c", 1, (3, 5), 5, [LogBatch(6, 3)]), 0.0)
    assert (copy.last, host.send.called) == (5, False)
    copy.on_synced()
    host.send.assert_called_once_with("b", SealedLog("s", "u", 4, "a", (3, 5), 7))


@pytest.mark.parametrize(("boot", "leads"), [(7, True), (8, False)])
def test_a_restarted_leader_does_not_continue_its_epoch(boot, leads):
    """Its followers may hold batches of that epoch that its own disk has lost."""
    copy = LogReplica(Mock(), "a", boot, ROW, {0: 0, 2: 5}, 0)
    copy.on_metadata(ROW.next_version(leader="a", boot=7, sealed=5))
    assert copy.is_leader == leads


def test_the_newest_epoch_beats_a_longer_log_of_an_older_epoch():
    copy = LogReplica(host := Mock(), "a", 7, ROW, {0: 0}, 0)
    copy.on_message(SealedLog("s", "u", 3, "b", (1, 9), 8), 0.0)
    copy.on_message(SealedLog("s", "u", 3, "c", (2, 4), 9), 0.0)
    host.propose.assert_called_once_with(ROW.next_version(leader="c", boot=9, sealed=4))


@pytest.mark.parametrize(("third", "leader", "sealed"), [("c", "c", 9), ("b", "a", 4)])
def test_a_seal_waits_one_round_for_a_fit_copy(third, leader, sealed):
    copy = LogReplica(host := Mock(), "a", 7, ROW, {0: 0, 2: 4}, 0)
    copy.tick(ReplicaHealth(up=frozenset("abc"), fit=frozenset("abc")), 0.0)
    for sender in ("a", "b", third):
        host.propose.assert_not_called()
        copy.on_message(SealedLog("s", "u", 3, sender, (2, 9 if sender == "c" else 4), 7), 0.0)
    host.propose.assert_called_once_with(ROW.next_version(leader=leader, boot=7, sealed=sealed))


@pytest.mark.parametrize(("last", "at_s", "leader", "sealed"), [("c", 5.0, "c", 9), ("b", 6.0, "a", 4)])
def test_a_seal_that_needs_a_restarted_copy_waits_longer_for_a_fit_copy(last, at_s, leader, sealed):
    copy = LogReplica(host := Mock(), "a", 7, ROW, {0: 0, 2: 4}, 0)
    copy.on_restart(Trust.CURRENT)
    copy.tick(ReplicaHealth(up=frozenset("abc"), fit=frozenset("abc")), 0.0)
    copy.on_message(SealLog("s", "u", 3, "a", ROW), 0.0)
    own, other = host.send.call_args.args[1], SealedLog("s", "u", 3, "b", (2, 4), 7)
    for now in (0.0, 0.3, 4.0):
        copy.on_message(own, now)
        copy.on_message(other, now)
    host.propose.assert_not_called()
    copy.on_message(SealedLog("s", "u", 3, last, (2, sealed), 7), at_s)
    host.propose.assert_called_once_with(ROW.next_version(leader=leader, boot=7, sealed=sealed))


def test_batches_of_an_earlier_epoch_commit_only_with_one_of_this_epoch():
    copy = LogReplica(Mock(), "a", 7, ROW, {0: 0, 1: 5}, 0)
    copy.on_metadata(ROW.next_version(leader="a", boot=7, sealed=5))
    copy.append(LogBatch(6, 3), 0.0)
    copy.on_synced()
    copy.on_synced()
    copy.tick(ReplicaHealth(up=frozenset("ab")), 0.0)
    for round, ends, commit in ((1, {1: 5}, 0), (2, {3: 6}, 6)):
        copy.on_message(Replicated("s", "u", 3, "b", round, 2, ends), 0.0)
        assert copy.commit == commit


def test_a_follower_forgets_the_epochs_that_retention_has_removed():
    copy = LogReplica(host := Mock(), "a", 7, ROW.next_version(leader="c"), {0: 0, 1: 5, 2: 9}, 9)
    for base, ends in ((5, {1: 5, 2: 9}), (6, {2: 9}), (10, {2: 9})):
        copy.on_trimmed(base)
        copy.on_message(Replicate("s", "u", 3, "c", 1, (1, 4), 9, []), 0.0)
        assert host.send.call_args.args[1].ends == ends


def test_a_leader_that_succeeds_itself_forgets_the_epochs_that_retention_has_removed():
    copy = LogReplica(Mock(), "a", 7, ROW, {0: 0, 1: 5, 2: 9}, 9)
    copy.on_metadata(row := ROW.next_version(leader="a", boot=7, sealed=9))
    copy.on_trimmed(8)
    copy.on_metadata(row.next_version(epoch=4))
    assert (copy.is_leader, copy._ends) == (True, {2: 9})


def test_a_leader_knows_the_epoch_of_a_batch_that_it_fetched_before_a_sweep():
    copy = LogReplica(host := Mock(), "a", 7, ROW, {0: 0, 1: 5, 2: 9}, 9)
    copy.on_metadata(ROW.next_version(leader="a", boot=7, sealed=9))
    copy.tick(ReplicaHealth(up=frozenset("ab")), 0.0)
    copy.on_message(Replicated("s", "u", 3, "b", 1, 2, {1: 5}), 0.0)
    copy.on_trimmed(8)
    copy.on_fetched("b", 2, None, [LogBatch(6, 2)], 0.0)
    assert host.send.call_args.args[1].after == (1, 5)
