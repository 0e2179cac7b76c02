import pytest

from fdn.consensus.identity import LogIndex
from fdn.consensus.machine.leases import Leases
from fdn.coordination.locks.lease import Lease, LeaseState

SAFE, JEOPARDY, EXPIRED = LeaseState


def test_a_lease_is_safe_then_in_jeopardy_then_expired():
    lease = Lease(10.0, 100.0)
    times = [100.0, 105.9, 106.0, 109.8, 109.9, 200.0]
    assert [lease.state(now) for now in times] == [SAFE, SAFE, JEOPARDY, JEOPARDY, EXPIRED, EXPIRED]


def test_renewals_count_from_when_they_were_sent():
    lease = Lease(10.0, 100.0)
    lease = lease.renewed(103.0, 108.0)
    lease = lease.renewed(101.0, 108.0)  # overtaken on its way
    assert lease.left_s(108.0) == pytest.approx(4.9)
    assert lease.state(108.0) is SAFE


def test_expired_is_for_good():
    lease = Lease(10.0, 100.0)
    lease = lease.renewed(109.0, 111.0)  # confirmed, but whoever looked had to stop
    assert lease.state(111.0) is EXPIRED
    assert lease.state(100.0) is EXPIRED
    assert (lease.left_s(100.0), lease.next_deadline(100.0)) == (0.0, None)


def test_a_lease_ended_by_the_cluster_is_expired():
    lease = Lease(10.0, 100.0).ended()
    assert lease.state(100.0) is EXPIRED


def test_the_deadlines_of_a_lease_are_its_state_changes():
    lease, now, seen = Lease(10.0, 100.0), 100.0, []
    while (due := lease.next_deadline(now)) is not None:
        now = due
        seen.append(lease.state(now))
    assert seen == [JEOPARDY, EXPIRED]


@pytest.mark.parametrize("delay_s", [0.0, 0.5, 3.0])
def test_the_owner_gives_up_before_the_leader_does(delay_s: float):
    leases = Leases()
    leases.become_leader([], 0.0)
    lease = Lease(10.0, 0.0)
    leases.open(LogIndex(1), 10.0, delay_s)  # the leader hears later than the owner sends
    for sent_at in (3.0, 6.0):
        assert leases.renew(LogIndex(1), sent_at + delay_s)
        lease = lease.renewed(sent_at, sent_at + 2 * delay_s)
    assert leases.expired(9.0 + lease.left_s(9.0)) == ()
