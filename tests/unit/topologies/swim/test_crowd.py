import copy
import random

import msgspec
import pytest

from fdn.topologies.swim import (
    ClaimsBroadcast,
    CpuStarved,
    EvidenceKind,
    JoinersAdmitted,
    JoinersPreviewed,
    LinkEvidence,
    MemberClaim,
    Neighbours,
    PeerMet,
    RanLate,
    Received,
    Send,
    Status,
    Swim,
    SwimSettings,
    Tick,
)
from fdn.topologies.swim.join_storm import JoinBatcher
from fdn.topologies.swim.messages import Ack, Compare, Gossip, Ping, PushPull


def claim(name):
    return MemberClaim(name, (1, 0), Status.ALIVE, name, {"gossip": name}, by=name)


@pytest.mark.parametrize(("starved_at", "due_at"), [(0.0, 100.5), (103.0, 104.5), (120.0, 108.0)])
def test_a_starved_seed_waits_for_processors_but_not_for_ever(starved_at, due_at):
    admission = JoinBatcher(SwimSettings())
    assert [admission.defer(claim(name), 100.0, is_large=True) for name in "abcd"] == [False, False, False, True]
    admission.on_ready("d")
    admission.starved_at = starved_at
    assert admission.due_at == due_at


def test_a_seed_that_has_been_starved_waits_for_stragglers_and_leaves_none_behind():
    admission = JoinBatcher(SwimSettings())
    admission.starved_at = 99.0
    for name in "abcd":
        admission.defer(claim(name), 100.0, is_large=True)
    admission.starved_at = 104.0
    admission.defer(claim("e"), 105.25, is_large=True)
    admission.on_ready("d")
    assert admission.due_at == 110.25
    assert len(copy.deepcopy(admission).take_batch(110.25)) == 2
    admission.on_ready("e")
    assert admission.due_at == 106.25


def test_joiners_that_keep_coming_to_a_starved_seed_get_their_reply_within_their_timeout():
    admission = JoinBatcher(SwimSettings())
    for second in range(100, 240):
        admission.starved_at = second
        admission.defer(claim(str(second)), second, is_large=True)
    assert admission.due_at == 103 + 120


def seed_with_waiting_joiner():
    seed = Swim(claim("seed"), SwimSettings(), random.Random(0))
    for number in range(15):
        seed.handle(PeerMet(claim(f"n{number}"), is_newcomer=number >= 12), 0.0)
    assert seed.handle(PeerMet(claim("late"), is_newcomer=True), 0.0) == []
    assert seed.handle(Received("late", PushPull((claim("late"),), reply=True)), 0.0) == []
    return seed


def test_a_waiting_joiner_is_no_member_until_its_batch():
    seed = seed_with_waiting_joiner()
    assert Send("late", Gossip((), is_busy=True)) in seed.handle(Tick(), 0.1)
    assert "late" not in seed.members()
    admitted, listed = (it for it in seed.handle(Tick(), 0.5) if isinstance(it, JoinersAdmitted) or it.peer == "late")
    assert (admitted.joiners, [it.subject for it in admitted.changes]) == (("late",), ["late"])
    assert len(listed.message.claims) == 17


@pytest.mark.parametrize("is_busy", [False, True])
def test_a_huge_batch_gets_a_preview_on_a_machine_that_is_only_busy(is_busy):
    seed = Swim(claim("seed"), SwimSettings(), random.Random(0), is_busy=lambda: is_busy)
    for number in range(201):
        seed.handle(PeerMet(claim(f"n{number}"), is_newcomer=number >= 12), 0.0)
    steps = {type(effect) for number in range(1, 60) for effect in seed.handle(Tick(), number / 2)}
    assert JoinersAdmitted in steps
    assert (JoinersPreviewed in steps) is is_busy


def test_a_huge_batch_on_a_starved_machine_reads_its_preview_in_silence():
    load = [True]
    seed = Swim(claim("seed"), SwimSettings(), random.Random(0), lambda: load[0])
    joiner = Swim(claim("n200"), SwimSettings(), random.Random(0))
    joiner.is_joining = True
    joiner.handle(PeerMet(claim("seed")), 0.0)
    for number in range(201):
        seed.handle(PeerMet(claim(f"n{number}"), is_newcomer=number >= 12), 0.0)
    seed.handle(CpuStarved(), 0.1)
    steps, asked, joined_at = [], set(), None
    for now in (number / 2 for number in range(1, 100)):
        load[0] = now < 40
        for effect in seed.handle(Tick(), now):
            if isinstance(effect, JoinersPreviewed | JoinersAdmitted):
                steps.append(effect)
            elif isinstance(effect, Send) and effect.peer == "n200":
                joiner.handle(Received("seed", effect.message), now)
                joined_at = now if isinstance(effect.message, PushPull) else joined_at
        if joined_at:
            break
        asked |= {it.peer for it in joiner.handle(Tick(), now) if isinstance(it, Send)}
    assert [type(it) for it in steps] == [JoinersPreviewed] * (len(steps) - 1) + [JoinersAdmitted]
    assert [peer for it in steps[:-1] for peer in it.readers] == [*steps[-1].joiners]
    assert (max(len(it.readers) for it in steps[:-1]), joined_at) == (4, 41.0)
    assert asked <= {"seed"}
    assert joiner.members().keys() == seed.members().keys()


def test_a_joiner_that_gives_up_is_not_admitted():
    seed = seed_with_waiting_joiner()
    seed.handle(Received("late", Gossip((msgspec.structs.replace(claim("late"), status=Status.LEFT),))), 0.1)
    assert not any(isinstance(it, JoinersAdmitted) for it in seed.handle(Tick(), 0.5))
    assert "late" not in seed.members()


def test_a_node_that_is_no_newcomer_never_waits():
    seed = seed_with_waiting_joiner()
    sent = [it.message for it in seed.handle(PeerMet(claim("returned")), 0.0) if isinstance(it, Send)]
    assert [type(it) for it in sent] == [PushPull]


@pytest.mark.parametrize(("is_starved", "probes"), [(False, 20), (True, 5)])
def test_a_starved_member_probes_less_often(is_starved, probes):
    swim = Swim(claim("me"), SwimSettings(), random.Random(0))
    swim.handle(PeerMet(claim("other")), 0.0)
    for now in range(1, 21):
        if is_starved:
            swim.handle(CpuStarved(), now)
        for effect in swim.handle(Tick(), now):
            if isinstance(effect, Send) and isinstance(effect.message, Ping):
                swim.handle(Received("other", Ack(effect.message.seq)), now)
    assert swim.stats().probes == probes


def test_a_long_wait_for_a_processor_does_not_end_the_starvation():
    swim = Swim(claim("me"), SwimSettings(), random.Random(0))
    swim.handle(PeerMet(claim("other")), 0.0)
    swim.handle(CpuStarved(), 0.0)
    swim.handle(Tick(), 14.0)
    assert swim.is_starved(14.0)
    assert swim.me.incarnation == (1, 0)


@pytest.mark.parametrize("is_overloaded", [True, False])
def test_a_pause_on_an_overloaded_machine_is_not_announced(is_overloaded):
    swim = Swim(claim("me"), SwimSettings(), random.Random(0), lambda: is_overloaded)
    swim.handle(PeerMet(claim("other")), 0.0)
    swim.handle(Tick(), 8.0)
    assert (swim.is_starved(8.0), swim.me.incarnation) == (is_overloaded, (1, 0 if is_overloaded else 1))


def test_views_are_compared_soon_after_many_deaths():
    swim, names = Swim(claim("me"), SwimSettings(), random.Random(0)), [f"n{number}" for number in range(200)]
    swim.handle(Neighbours(frozenset({"n0"})), 0.0)
    swim.handle(ClaimsBroadcast(tuple(map(claim, names))), 0.0)
    compared = []
    for now in range(1, 80):
        for status in (Status.SUSPECT, Status.DEAD) if now == 60 else ():
            verdicts = (msgspec.structs.replace(claim(name), status=status, by="n0") for name in names[1:9])
            swim.handle(ClaimsBroadcast(tuple(verdicts)), now)
        for effect in swim.handle(Tick(), now):
            if isinstance(effect, Send) and isinstance(effect.message, Ping):
                swim.handle(Received(effect.peer, Ack(effect.message.seq)), now)
            compared += [now] * (isinstance(effect, Send) and isinstance(effect.message, Compare))
    assert [at for at in compared if at > 50] == [66]


def large_overlay(*others):
    """A member with the neighbours n0 and n1, whose crowd has ended by second 100."""
    swim = Swim(claim("me"), SwimSettings(stranger_intervals=1e6), random.Random(0))
    swim.handle(ClaimsBroadcast(tuple(map(claim, [*(f"n{number}" for number in range(40)), *others]))), 0.0)
    swim.handle(Neighbours(frozenset({"n0", "n1"})), 0.0)
    run(swim, 0, 100)
    return swim


def run(swim, since, until, silent=(), is_starved=False):
    """Return what is sent, with the time. All but `silent` answer their Pings."""
    sent = []
    for now in (step / 4 for step in range(since * 4, until * 4)):
        if is_starved:
            swim.handle(CpuStarved(), now)
        for effect in swim.handle(Tick(), now):
            if isinstance(effect, Send):
                sent.append((now, effect))
                if isinstance(effect.message, Ping) and effect.peer not in silent:
                    swim.handle(Received(effect.peer, Ack(effect.message.seq)), now)
    return sent


def accused(status, *names, reason="connection refused"):
    return Gossip(tuple(msgspec.structs.replace(claim(it), status=status, by="n0", reason=reason) for it in names))


@pytest.mark.parametrize(
    ("is_late", "reason", "passed_on"),
    [(True, "connection refused", 2), (False, "connection refused", 6), (True, "no answer", 6)],
)
def test_a_swamped_member_passes_on_verdicts_but_few_suspicions_that_cannot_be_refuted_in_time(
    is_late, reason, passed_on
):
    swim, names = large_overlay(), [f"n{number}" for number in range(10, 16)]
    if is_late:
        swim.handle(RanLate(0.1), 100.0)
    for since, status, count in ((100, Status.SUSPECT, passed_on), (101, Status.DEAD, 6)):
        swim.handle(Received("n0", accused(status, *names, reason=reason)), since)
        told = [each for _, it in run(swim, since, since + 1) if it.peer == "n1" for each in it.message.claims]
        assert [it.status for it in told] == [status] * count


@pytest.mark.parametrize(("after_s", "is_refuted", "told"), [(5, False, 2), (31, False, 0), (5, True, 0)])
def test_a_new_neighbour_hears_of_recent_deaths_that_a_refusal_has_proven(after_s, is_refuted, told):
    swim = large_overlay()
    swim.handle(Received("n0", accused(Status.DEAD, "n10", "n11")), 100.0)
    swim.handle(Received("n0", accused(Status.DEAD, "n12", reason="no answer")), 100.0)
    if is_refuted:
        swim.handle(PeerMet(msgspec.structs.replace(claim("n10"), incarnation=(1, 1))), 100.0)
    run(swim, 100, 100 + after_s)
    effects = swim.handle(Neighbours(frozenset({"n0", "n1", "n2"})), 100.0 + after_s)
    assert [(it.peer, each.subject) for it in effects for each in it.message.claims] == [
        ("n2", "n10"),
        ("n2", "n11"),
    ][:told]


def test_a_member_whose_list_differs_hears_of_proven_deaths_as_verdicts():
    informed, behind = large_overlay(), large_overlay()
    informed.handle(Received("n0", accused(Status.DEAD, "n10")), 100.0)
    informed.handle(Received("n0", accused(Status.DEAD, "n12", reason="no answer")), 100.0)
    for effect in informed.handle(Received("n1", Compare(b"other")), 100.5):
        behind.handle(Received("n1", effect.message), 100.5)
    assert [behind.claim_about(it).status for it in ("n10", "n12")] == [Status.DEAD, Status.SUSPECT]


def test_a_starved_member_dials_a_lost_neighbour_again_until_it_is_refused():
    swim = large_overlay()
    swim.handle(CpuStarved(), 100.0)
    swim.handle(Neighbours(frozenset({"n0"})), 100.0)
    swim.handle(LinkEvidence("n1", EvidenceKind.CLOSED), 100.0)
    sent = run(swim, 100, 109, silent={"n1"}, is_starved=True)
    assert [at for at, it in sent if it.peer == "n1"] == [101, 102, 104, 108]
    swim.handle(LinkEvidence("n1", EvidenceKind.REFUSED), 109.0)
    run(swim, 109, 111, silent={"n1"}, is_starved=True)
    assert swim.claim_about("n1").status is Status.DEAD


@pytest.mark.parametrize(
    ("news", "status"),
    [
        (Tick(), Status.SUSPECT),
        (Received("n1", Gossip((), is_busy=True)), Status.ALIVE),
        (Neighbours(frozenset({"n0"})), Status.ALIVE),
    ],
)
def test_a_join_storm_forgets_the_overdue_probe_of_an_active_member_or_a_non_neighbour(news, status):
    swim = large_overlay()
    run(swim, 100, 120, silent={"n1"}, is_starved=True)
    swim.handle(news, 120.0)
    run(swim, 120, 142, silent={"n1"}, is_starved=True)
    assert swim.claim_about("n1").status is status


def test_the_ring_does_not_follow_the_names():
    swim = large_overlay("mf-z", "zz-f")
    swim.handle(Received("n0", accused(Status.DEAD, "n10", "n11", "n12")), 100.0)
    assert {it.peer for _, it in run(swim, 100, 103) if isinstance(it.message, Ping)} - {"n0", "n1"} == {"zz-f"}
