"""Runs, the line for room, and the brake."""

import pytest

import fdn.sync
from fdn.client.client_send_queue import ClientSendQueue, ConnectionCredit
from fdn.client.codec import Kind
from fdn.errors import Overloaded, to_wire
from tests.unit.fdn.client.virtual import Running, World, decode_whole, welcome


def test_a_run_outlasts_its_connection_and_costs_credit_for_each_message():
    outbox, credit = ClientSendQueue(), ConnectionCredit((4, 1000), 1)
    for number, to in enumerate("aaba"):
        outbox.put_one_way(Kind.CAST, to, bytes([number]))
    outbox.on_lost()
    assert len(outbox) == 4
    assert [(it.to, it.body) for it in decode_whole(outbox.next_batch(credit, 0) or b"")] == [
        ("a", [0, 1]),
        ("b", 2),
        ("a", 3),
    ]
    assert credit.spent
    assert len(outbox) == 0


def burst(size: int) -> tuple[World, list[Running]]:
    world = World()
    world.connect("data")
    call = world.verbs.call
    return world, [world.run(call("a", it, timeout=None, headers=None, retry=0, channel="data")) for it in range(size)]


def leaving(world: World, calls: list[Running]) -> list[int]:
    """Return the ids of the calls that leave now, and let the woken callers go on."""
    world.settle()
    sent = [it.id for it in world.sent("data")]
    for call in calls:
        call.go()
    return sent


def test_free_capacity_wakes_only_the_senders_that_fit_and_passes_on_if_they_give_up():
    world, calls = burst(3000)
    world.sent("data")
    assert [number for number, call in enumerate(calls) if call._woken] == list(range(1024, 2048))
    for call in calls[1024:2048]:
        call.close()
    leaving(world, calls)
    assert [it.body for it in world.sent("data")] == list(range(2048, 3000))


@pytest.mark.parametrize("service", ["answers", "hangs"])
def test_after_a_refusal_the_rest_of_a_burst_waits_unless_the_service_hangs(service):
    world, calls = burst(4000)
    refused, *others = leaving(world, calls)
    world.hear("data", (Kind.ERROR, "", refused, 0, None, to_wire(Overloaded("full"))))
    assert not leaving(world, calls)
    if service == "answers":
        world.hear("data", *((Kind.REPLY, "", it, 0, None, None) for it in others))
    else:
        world.pass_time(1)
    assert len(leaving(world, calls)) == 1024
    assert bool(leaving(world, calls)) == (service == "hangs")


@pytest.mark.parametrize("last_ready", ["coordination", "data"])
def test_a_new_call_stays_behind_the_calls_that_have_waited_for_the_connection(last_ready):
    world, calls, running = World(), [], [0]
    world.verbs._sender = lambda: running[0]

    def begin_call() -> None:
        running[0] = len(calls)
        steps = world.verbs.call("a", len(calls), timeout=None, headers=None, retry=0, channel="data")
        calls.append(world.run(steps))

    def run_woken() -> None:
        while world.woken:
            running[0] = calls.index(world.woken.pop(0))
            calls[running[0]].go()

    begin_call()
    begin_call()
    world.hear("coordination", welcome())
    if last_ready == "data":
        world.hear("data", welcome())
        assert not world.verbs.can_send_now("data", "a")
    begin_call()  # before the woken callers run
    run_woken()
    if last_ready == "coordination":
        world.hear("data", welcome())
        run_woken()
    assert [it.body for it in world.sent("data") if it.kind == Kind.CALL] == [0, 1, 2]


def test_an_interrupted_thread_that_has_waited_for_the_connection_holds_up_no_other():
    world = World()
    world.verbs._sender = object
    world.verbs.orders_senders = fdn.sync.Client("tcp://n1:1")._operations.orders_senders
    interrupted = world.run(world.verbs.call("a", 0, timeout=None, headers=None, retry=0, channel="data"))
    world.hear("coordination", welcome())
    world.hear("data", welcome())
    assert world.verbs.can_send_now("data", "a")
    interrupted.go()
    assert [it.body for it in world.sent("data") if it.kind == Kind.CALL] == [0]
