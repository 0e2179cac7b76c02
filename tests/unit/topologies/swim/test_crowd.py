import random

import msgspec
import pytest

from fdn.topologies.swim import (
    Admitted,
    MemberClaim,
    Met,
    Neighbours,
    Received,
    Send,
    Starved,
    Status,
    Swim,
    SwimSettings,
    Tick,
    Told,
)
from fdn.topologies.swim.crowd import Admission
from fdn.topologies.swim.messages import Ack, Compare, Gossip, Ping, PushPull


def claim(name):
    return MemberClaim(name, (1, 0), Status.ALIVE, name, {"gossip": name}, by=name)


@pytest.mark.parametrize(("starved_at", "due_at"), [(0.0, 100.5), (103.0, 104.5), (120.0, 108.0)])
def test_a_starved_seed_waits_for_processors_but_not_for_ever(starved_at, due_at):
    admission = Admission(SwimSettings())
    assert [admission.holds(claim(name), 100.0, is_large=True) for name in "abcd"] == [False, False, False, True]
    admission.on_ready("d")
    admission.starved_at = starved_at
    assert admission.due_at == due_at


def test_joiners_that_keep_coming_to_a_starved_seed_get_their_answer_within_their_patience():
    admission = Admission(SwimSettings())
    for second in range(100, 150):
        admission.starved_at = second
        admission.holds(claim(str(second)), second, is_large=True)
    assert admission.due_at == 103 + 40


def seed_with_waiting_joiner():
    seed = Swim(claim("seed"), SwimSettings(), random.Random(0))
    for number in range(15):
        seed.handle(Met(claim(f"n{number}"), is_newcomer=number >= 12), 0.0)
    assert seed.handle(Met(claim("late"), is_newcomer=True), 0.0) == []
    assert seed.handle(Received("late", PushPull((claim("late"),), reply=True)), 0.0) == []
    return seed


def test_a_waiting_joiner_is_no_member_until_its_batch():
    seed = seed_with_waiting_joiner()
    assert Send("late", Gossip((), is_busy=True)) in seed.handle(Tick(), 0.1)
    assert "late" not in seed.members()
    admitted, listed = (it for it in seed.handle(Tick(), 0.5) if isinstance(it, Admitted) or it.peer == "late")
    assert (admitted.joiners, [it.subject for it in admitted.changes]) == (("late",), ["late"])
    assert len(listed.message.claims) == 17


def test_a_joiner_that_gives_up_is_not_admitted():
    seed = seed_with_waiting_joiner()
    seed.handle(Received("late", Gossip((msgspec.structs.replace(claim("late"), status=Status.LEFT),))), 0.1)
    assert not any(isinstance(it, Admitted) for it in seed.handle(Tick(), 0.5))
    assert "late" not in seed.members()


def test_a_node_of_an_earlier_release_never_waits():
    seed = seed_with_waiting_joiner()
    sent = [it.message for it in seed.handle(Met(claim("old")), 0.0) if isinstance(it, Send)]
    assert [type(it) for it in sent] == [PushPull]


@pytest.mark.parametrize(("is_starved", "probes"), [(False, 20), (True, 5)])
def test_a_starved_member_probes_less_often(is_starved, probes):
    swim = Swim(claim("me"), SwimSettings(), random.Random(0))
    swim.handle(Met(claim("other")), 0.0)
    for now in range(1, 21):
        if is_starved:
            swim.handle(Starved(), now)
        for effect in swim.handle(Tick(), now):
            if isinstance(effect, Send) and isinstance(effect.message, Ping):
                swim.handle(Received("other", Ack(effect.message.seq)), now)
    assert swim.stats().probes == probes


def test_a_long_wait_for_a_processor_does_not_end_the_starvation():
    swim = Swim(claim("me"), SwimSettings(), random.Random(0))
    swim.handle(Met(claim("other")), 0.0)
    swim.handle(Starved(), 0.0)
    swim.handle(Tick(), 14.0)
    assert swim.is_starved(14.0)
    assert swim.me.incarnation == (1, 0)


def test_views_are_compared_soon_after_many_deaths():
    swim, names = Swim(claim("me"), SwimSettings(), random.Random(0)), [f"n{number}" for number in range(200)]
    swim.handle(Neighbours(frozenset({"n0"})), 0.0)
    swim.handle(Told(tuple(map(claim, names))), 0.0)
    compared = []
    for now in range(1, 80):
        for status in (Status.SUSPECT, Status.DEAD) if now == 60 else ():
            swim.handle(Told(tuple(msgspec.structs.replace(claim(name), status=status) for name in names[1:9])), now)
        for effect in swim.handle(Tick(), now):
            if isinstance(effect, Send) and isinstance(effect.message, Ping):
                swim.handle(Received(effect.peer, Ack(effect.message.seq)), now)
            compared += [now] * (isinstance(effect, Send) and isinstance(effect.message, Compare))
    assert [at for at in compared if at > 50] == [66]
