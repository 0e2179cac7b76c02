from typing import Any

import pytest

from fdn.client.client_link import ClientLink
from fdn.client.codec import Kind, ReceivedEnvelope
from fdn.client.serving import WAITING_MAX, ClientJob, ServedName
from fdn.errors import ConfigError, Error


def received(number: int = 1, deadline_ms: int = 0, **meta: Any) -> ReceivedEnvelope:
    keys = {"origin": 7, "headers": 11, "window": 18, "streams": 19}
    return ReceivedEnvelope(
        Kind.CALL, "x", number, deadline_ms, {keys[name]: value for name, value in meta.items()}, b"body"
    )


def job(service: ServedName, number: int = 1, **settings: Any) -> ClientJob:
    return ClientJob(service, received(number, **settings), link=ClientLink("data"), now=100.0)


def test_a_job_reflects_its_call():
    service = ServedName("x", 1)
    some = job(service, 5, deadline_ms=2500, origin="n1-1", headers={"a": "b"}, window=[1, 100], streams=True)
    assert (some.number, some.body, some.caller, some.headers) == (5, b"body", "n1-1", {"a": "b"})
    assert some.deadline_at == 102.5
    assert some.request is not None
    some.reply.sent(5)
    assert not some.reply.may_send
    plain = job(service, headers="nonsense", window="nonsense", streams=1)
    assert (plain.headers, plain.deadline_at, plain.request) == ({}, 0.0, None)
    assert plain.reply.may_send


def test_at_most_concurrency_at_once():
    service = ServedName("x", 1, concurrency=2)
    jobs = [job(service, number) for number in range(4)]
    assert all(service.admit(each) for each in jobs)
    assert [service.next_job(0) for _ in range(3)] == [jobs[0], jobs[1], None]
    service.on_done()
    assert service.next_job(0) is jobs[2]


def test_a_job_without_a_waiting_caller_is_not_begun():
    service = ServedName("x", 1)
    late, cancelled, good = job(service, 1, deadline_ms=1000), job(service, 2), job(service, 3)
    for each in (late, cancelled, good):
        service.admit(each)
    cancelled.end()
    assert service.next_job(200.0) is good
    assert late.over


@pytest.mark.long
def test_the_queue_is_bounded():
    service = ServedName("x", 1)
    jobs = [job(service, number) for number in range(WAITING_MAX)]
    assert all(map(service.admit, jobs))
    assert not service.admit(job(service))
    for call in jobs[1:]:
        call.end()
    service.drop_ended_calls()
    assert service.queued == 1
    assert service.next_job(0).number == 0  # a cast needs no connection
    assert service.next_job(0) is None


def test_streams_go_only_to_callers_that_accept_them():
    assert ServedName("x", 1).validate(job(ServedName("x", 1), streams=True)) is not None
    assert ServedName("x", 1, takes_items=True).validate(job(ServedName("x", 1))) is not None
    assert ServedName("x", 1).validate(job(ServedName("x", 1))) is None


@pytest.mark.parametrize("name", ["", "fdn.x", "a@b", "x" * 300])
def test_names_that_cannot_be_served(name: str):
    with pytest.raises(ConfigError):
        ServedName(name, 1)


def test_concurrency_is_at_least_one():
    with pytest.raises(ConfigError):
        ServedName("x", 1, concurrency=0)


def test_the_end_keeps_its_first_reason():
    service, woken = ServedName("x", 1), []
    service.on_confirmed()
    service.signal.add(lambda: woken.append(1))
    service.end(Error("first"))
    service.end(Error("second"))
    assert (str(service.error), service.confirmed, woken) == ("first", False, [1])


def test_a_job_that_ends_ends_the_items_for_it():
    some, woken = job(ServedName("x", 1), streams=True), []
    some.signal.add(lambda: woken.append(1))
    some.end()
    assert some.request is not None
    assert some.request.ended
    assert woken
