import itertools
import random
import statistics

import pytest

from fdn.topologies.identity import NodeId
from fdn.topologies.swim.awareness import LocalHealth
from fdn.topologies.swim.probe import PingPeer, ProbeFailed, Prober, SendNack, SendPingReqs
from fdn.topologies.swim.settings import SwimSettings

LOCAL = SwimSettings.local()


def make(*peers, seed=1, **settings):
    chosen = SwimSettings(probe_interval_s=0.25, ack_timeout_s=0.1, **settings)
    prober = Prober(chosen, LocalHealth(chosen.health_score_max), random.Random(seed))
    for peer in peers:
        prober.watch(NodeId(peer), 0.0)
    return prober


def next_events(prober):
    due = prober.next_deadline()
    return due, prober.tick(due)


def beats(prober, count):
    """Who is pinged at each beat when all answer at once."""
    pinged: list[NodeId] = []
    while len(pinged) < count:
        now, events = next_events(prober)
        for event in events:
            assert isinstance(event, PingPeer)
            pinged.append(event.peer)
            prober.on_ack(event.peer, event.seq, now)
    return pinged


def test_without_peers_to_probe_there_is_no_deadline():
    prober = make()
    assert prober.next_deadline() is None
    assert prober.tick(5.0) == []


def test_one_peer_each_interval():
    prober = make("a", "b", "c")
    now, _ = next_events(prober)
    assert 0.0 <= now <= 0.25
    for peer in "abc":
        prober.unwatch(NodeId(peer))
    assert prober.next_deadline() is None


def test_paper_every_member_is_probed_at_least_once_in_2n_minus_1_intervals():
    for seed in range(20):
        prober = make(*"abcdefg", seed=seed)
        pinged = beats(prober, 200)
        for start in range(200 - 13):
            assert set(pinged[start : start + 13]) == set("abcdefg")


def test_two_peers_take_turns():
    pinged = beats(make("a", "b"), 40)
    assert all(one != other for one, other in itertools.pairwise(pinged))


def test_paper_a_joiner_is_inserted_at_a_random_place():
    places = set()
    for seed in range(60):
        prober = make(*"abcd", seed=seed)
        beats(prober, 2)
        prober.watch(NodeId("new"), 1.0)
        places.add(beats(prober, 3).index("new") if "new" in prober._round[2:5] else None)
    assert places == {0, 1, 2}


def test_paper_mean_first_detection_by_anyone_is_about_e_over_e_minus_1_intervals():
    intervals = []
    for seed in range(60):
        probers = [
            make(*(f"n{other}" for other in range(30) if other != me), seed=seed * 100 + me) for me in range(1, 30)
        ]
        count = 1
        while not any("n0" in beats(prober, 1) for prober in probers):
            count += 1
        intervals.append(count)
    assert 1.3 < statistics.mean(intervals) < 1.9  # e / (e - 1) = 1.58


def test_a_silent_peer_is_probed_through_helpers_and_then_failed():
    prober = make("a", "b", "c", indirect_count=2)
    (ping,) = prober.probe_now(NodeId("a"), 10.0)
    prober._next_at = 99.0
    assert prober.next_deadline() == 10.1
    (ask,) = prober.tick(10.1)
    assert isinstance(ask, SendPingReqs)
    assert (ask.peer, ask.seq, set(ask.helpers)) == ("a", ping.seq, {"b", "c"})
    assert prober.next_deadline() == 10.25
    assert prober.tick(10.2) == []
    (failed,) = prober.tick(10.25)
    assert isinstance(failed, ProbeFailed)
    assert (failed.peer, set(failed.helpers)) == ("a", {"b", "c"})
    assert prober.failed_count == prober.indirect_count == 1


def test_without_helpers_the_peer_has_the_whole_interval():
    prober = make("a")
    prober.probe_now(NodeId("a"), 10.0)
    prober._next_at = 99.0
    assert prober.tick(10.1) == []
    assert prober.next_deadline() == 10.25
    assert prober.tick(10.25) == [ProbeFailed(NodeId("a"), 0.25, ())]


def test_an_ack_from_the_peer_or_a_helper_ends_the_probe():
    for answerer in ("a", "b"):
        prober = make("a", "b")
        (ping,) = prober.probe_now(NodeId("a"), 10.0)
        prober._next_at = 99.0
        prober.tick(10.1)
        assert prober.on_ack(NodeId(answerer), ping.seq, 10.2) is None
        assert prober.tick(10.3) == []
        assert prober.unexpected_count == 0


def test_an_ack_from_anyone_else_or_with_another_seq_counts_for_nothing():
    prober = make("a", "b")
    (ping,) = prober.probe_now(NodeId("a"), 10.0)
    prober._next_at = 99.0
    prober.on_ack(NodeId("b"), ping.seq, 10.05)  # not asked for help yet
    prober.on_ack(NodeId("a"), ping.seq + 1, 10.05)
    assert prober.unexpected_count == 2
    assert isinstance(prober.tick(10.1)[0], SendPingReqs)


def test_the_round_trip_is_smoothed_over_direct_replies():
    prober = make("a")
    assert prober.rtt_s(NodeId("a")) is None
    for start, rtt in ((10.0, 0.008), (11.0, 0.016)):
        (ping,) = prober.probe_now(NodeId("a"), start)
        prober.on_ack(NodeId("a"), ping.seq, start + rtt)
    smoothed = prober.rtt_s(NodeId("a"))
    assert smoothed is not None
    assert abs(smoothed - 0.009) < 1e-9
    assert prober.rtt_s(NodeId("x")) is None


def test_a_peer_is_probed_once_at_a_time():
    prober = make("a")
    assert len(prober.probe_now(NodeId("a"), 10.0)) == 1
    assert len(prober.probe_now(NodeId("a"), 10.0)) == 1  # the Ping again
    assert prober.probes_count == 1
    assert len(prober.probe_now(NodeId("stranger"), 10.0)) == 1  # whether it is one in turn or not
    prober.on_ack(NodeId("stranger"), prober._probed[NodeId("stranger")], 10.1)
    assert prober.rtt_s(NodeId("stranger")) is None


def test_an_unreachable_peer_is_probed_through_helpers_at_once():
    prober = make("a", "b")
    (ask,) = prober.direct_failed(NodeId("a"), 10.0)
    assert isinstance(ask, SendPingReqs)
    assert prober.direct_failed(NodeId("a"), 10.0) == []
    assert len(prober.direct_failed(NodeId("stranger"), 10.0)) == 1


def test_a_peer_that_is_no_longer_watched_fails_no_probe():
    prober = make("a", "b")
    prober.probe_now(NodeId("a"), 10.0)
    prober._next_at = 99.0
    prober.unwatch(NodeId("a"))
    prober.unwatch(NodeId("a"))
    assert prober.tick(11.0) == []


def test_a_helper_sends_the_ack_back_to_the_requester():
    prober = make("t", "r")
    prober._next_at = 99.0
    (ping,) = prober.on_ping_req(NodeId("r"), 77, NodeId("t"), 10.0)
    assert prober.on_ack(NodeId("x"), ping.seq, 10.1) is None
    relay = prober.on_ack(NodeId("t"), ping.seq, 10.1)
    assert relay is not None
    assert (relay.requester, relay.seq) == ("r", 77)
    assert prober.on_ack(NodeId("t"), ping.seq, 10.1) is None


def test_help_ends_with_the_interval_and_is_bounded():
    prober = make("t")
    prober._next_at = 99.0
    asked = sum(len(prober.on_ping_req(NodeId("r"), seq, NodeId("t"), 10.0)) for seq in range(5000))
    assert asked == 1024
    assert len(prober.tick(10.08)) == 1024  # each requester is told once that there is no answer yet
    assert prober.next_deadline() == 10.25
    prober.tick(10.25)
    assert len(prober.on_ping_req(NodeId("r"), 1, NodeId("t"), 10.3)) == 1


def test_missed_beats_are_not_made_up_for():
    prober = make("a", "b")
    assert len(prober.tick(100.0)) == 1
    assert prober.next_deadline() == 100.1  # the ack timeout
    assert prober._next_at == 100.25


def test_time_that_we_did_not_run_does_not_count():
    prober = make("a", "b")
    prober.probe_now(NodeId("a"), 10.0)
    prober.on_ping_req(NodeId("r"), 1, NodeId("b"), 10.0)
    prober._next_at = 99.0
    prober.postpone(5.0)
    assert prober.next_deadline() == pytest.approx(15.075)  # to tell the requester


def test_probes_begin_again_after_a_pause_of_ours():
    prober = make("a", "b")
    (lost,) = prober.probe_now(NodeId("a"), 10.0)
    prober._next_at = 99.0
    (ping,) = prober.restart_probes(20.0)
    assert (ping.peer, ping.seq != lost.seq) == ("a", True)
    assert prober.next_deadline() == 20.1
    assert not any(isinstance(event, ProbeFailed) for event in prober.tick(20.2))


def failures(prober, nacks, count):
    """How long so many probes take to fail when nobody answers, and `nacks` helpers say that they have none either."""
    waited: list[float] = []
    while len(waited) < count:
        _, events = next_events(prober)
        for event in events:
            if isinstance(event, SendPingReqs):
                for helper in event.helpers[:nacks]:
                    prober.on_nack(helper, event.seq)
            if isinstance(event, ProbeFailed):
                waited.append(event.waited_s)
    return waited


def test_silence_from_helpers_too_extends_the_probers_timeouts():
    assert failures(make(*"abcde"), 3, 5) == pytest.approx([0.25] * 5)
    slower = failures(make(*"abcde"), 2, 5)  # the next probe begins as the first fails
    assert slower == pytest.approx([0.25, 0.25, 0.5, 0.75, 1.0], abs=0.26)
    assert max(failures(make(*"abcde"), 0, 12)) == pytest.approx(8 * 0.25)


def test_without_doubts_the_pace_stays():
    assert failures(make(*"abcde", health_score_max=0), 0, 5) == pytest.approx([0.25] * 5)


def test_a_probe_that_takes_longer_is_retried():
    """One that began while the network was parted would else accuse a living member long after that."""
    prober = make(*"abcde")
    prober._awareness.score = 3
    (ping,) = prober.probe_now(NodeId("a"), 10.0)
    prober._next_at = 99.0
    asked = []
    while (now := prober.next_deadline()) < 11.0:
        asked.append((now, *prober.tick(now)))
    assert [now for now, *_ in asked] == pytest.approx([10.4, 10.65, 10.9])
    assert asked[0][1:] == (asked[1][2],)  # the helpers
    assert [again for _, again, _ in asked[1:]] == [ping, ping]
    prober.on_ack(NodeId("a"), ping.seq, 10.95)
    assert prober.next_deadline() == 99.0


def test_a_reply_restores_the_pace():
    prober = make(*"abcde")
    failures(prober, 2, 3)
    for _ in range(20):
        now, events = next_events(prober)
        for event in events:
            if isinstance(event, PingPeer):
                prober.on_ack(event.peer, event.seq, now)
    assert failures(prober, 3, 1) == pytest.approx([0.25])


def test_a_helper_sends_one_nack_in_time_for_the_requester():
    prober = make("a", "b")
    (ping,) = prober.on_ping_req(NodeId("r"), 9, NodeId("a"), 10.0)
    told = []
    for now in (10.07, 10.08, 10.2):
        told += [(now, event) for event in prober.tick(now) if isinstance(event, SendNack)]
    assert told == [(10.08, SendNack(NodeId("r"), 9))]
    relay = prober.on_ack(NodeId("a"), ping.seq, 10.21)  # it comes after all, and is passed on
    assert relay is not None
    assert relay.requester == "r"


def test_an_unrequested_nack_is_ignored():
    prober = make("a", "b")
    prober.on_nack(NodeId("b"), 12345)
    assert prober.unexpected_count == 1


def test_no_peer_is_accused_before_helpers_had_their_time_however_late_the_check():
    prober = make("a", "b", "c", indirect_count=2)
    prober.probe_now(NodeId("a"), 10.0)
    prober._next_at = 99.0
    (ask,) = prober.tick(10.3)  # when the probe was to have failed already
    assert isinstance(ask, SendPingReqs)
    assert prober.tick(10.44) == []
    (failed,) = prober.tick(10.46)
    assert isinstance(failed, ProbeFailed)


def probe_lasts_s(prober, now):
    """How long a peer has that does not answer."""
    (ping,) = prober.probe_now(NodeId("a"), now)
    prober._next_at = now + 99.0
    while not any(isinstance(event, ProbeFailed) for event in prober.tick(prober.next_deadline())):
        now = prober.next_deadline()
    prober._awareness.score = 0
    return now, ping.seq


def test_a_late_reply_extends_the_next_timeout():
    prober = make("a", "b")
    ended, seq = probe_lasts_s(prober, 10.0)
    assert ended == 10.25
    assert prober.on_ack(NodeId("b"), seq, 10.4) is None  # not its own
    assert probe_lasts_s(prober, 20.0)[0] == 20.25
    prober.on_ack(NodeId("a"), seq, 10.5)
    ended, _ = probe_lasts_s(prober, 30.0)
    assert ended == pytest.approx(30.75)


def test_the_timeout_extension_ends_with_prompt_replies_and_is_bounded():
    prober = make("a", "b")
    for _ in range(9):
        prober.on_refuted(NodeId("a"))
    assert probe_lasts_s(prober, 10.0)[0] == pytest.approx(11.0)
    for now in range(20, 26):
        (ping,) = prober.probe_now(NodeId("a"), now)
        prober.on_ack(NodeId("a"), ping.seq, now + 0.001)
    assert probe_lasts_s(prober, 30.0)[0] == 30.25
    assert not prober._grace_s


def test_the_memory_of_late_replies_is_bounded():
    prober = make("a")
    for now in range(10, 400):
        probe_lasts_s(prober, float(now))
    assert len(prober._failed) == 256


@pytest.mark.parametrize(("rtt_s", "waited_s"), [(0.0001, 0.2516), (0.02, 0.57), (0.09, 1.0)])
def test_a_probe_of_a_non_neighbour_allows_for_the_dial(rtt_s, waited_s):
    prober = make("near")
    [ping] = prober.probe_now("near", 0.0)
    prober.on_ack("near", ping.seq, rtt_s)
    prober.probe_now("far", rtt_s)
    prober.remove_from_rotation("near")
    while not (events := [it for it in next_events(prober)[1] if isinstance(it, ProbeFailed)]):
        pass
    assert events[0].waited_s == pytest.approx(waited_s)


@pytest.mark.parametrize(
    ("is_large", "answers_s", "extra_s"),
    [
        (True, [0.001] * 5, 0.0),
        (True, [0.001] * 3 + [0.04] * 2, 0.0),
        (True, [0.001] * 2 + [0.04] * 3, 0.39),
        (True, [0.04] * 5 + [0.001] * 3, 0.0),
        (True, [2.0] * 5, 7.5),
        (False, [0.04] * 5, 0.0),
    ],
)
def test_a_large_cluster_waits_longer_while_most_replies_are_slow(is_large, answers_s, extra_s):
    prober = make()
    prober.is_large = is_large
    for took_s in answers_s:
        [ping] = prober.probe_now("other", 0.0)
        prober.on_ack("other", ping.seq, took_s)
    prober.probe_now("silent", 10.0)
    assert prober.next_deadline() == pytest.approx(10.1 + extra_s)


def probe_a_ring(seed, is_shared):
    """Twelve members with four neighbours each. Return pings per member and interval, and intervals to find a death."""
    names, rng = "abcdefghijkl", random.Random(seed)
    links = {name: tuple(names[(at + step) % 12] for step in (-2, -1, 1, 2)) for at, name in enumerate(names)}
    probers = {name: make(*links[name], seed=rng.random()) for name in names}
    for prober in probers.values():
        prober.share(is_shared, 0.0)
    dies_at, pings = rng.uniform(10.0, 11.0), 0
    while True:
        name = min(probers, key=lambda name: probers[name].next_deadline())
        now, events = next_events(probers[name])
        for ping in events:
            if now >= dies_at and ping.peer == "a":
                assert all(probers[name].rtt_s(peer) is not None for name in names for peer in links[name])
                return pings / 12 / 20, (now - dies_at) / 0.25
            if now < dies_at or name != "a":
                probers[ping.peer].on_ping(name, now)
            probers[name].on_neighbours(ping.peer, tuple(it for it in links[ping.peer] if it != name))
            probers[name].on_ack(ping.peer, ping.seq, now)
            pings += 5.0 <= now < 10.0


@pytest.mark.long
def test_shared_probes_find_a_death_no_later_with_fewer_pings():
    (alone, alone_delay), (shared, shared_delay) = (
        map(statistics.mean, zip(*(probe_a_ring(seed, is_shared) for seed in range(100)), strict=True))
        for is_shared in (False, True)
    )
    assert (alone, shared) == (pytest.approx(1.0), pytest.approx(0.71, abs=0.02))
    assert shared_delay <= alone_delay


def test_an_extended_probe_ends_with_a_second_ping_that_has_its_whole_time():
    prober = make("a", "b")
    (ping,) = prober.probe_now(NodeId("c"), 0.0)
    prober.skip_turn(99.0)
    prober.extend(0.1, 5.0)
    now, events = next_events(prober)
    assert (events, prober.next_deadline()) == ([ping], pytest.approx(now + 0.1))
