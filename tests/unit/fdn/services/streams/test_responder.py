from unittest.mock import Mock

import msgspec

from fdn.errors import BadRequest, Denied, NotLeader, Overloaded, from_wire
from fdn.services.log.messages import LeaderRequest
from fdn.services.streams.responder import LeaderResponder


def test_the_leader_checks_each_submission_and_takes_it_once():
    def object_to(node, act, subject):
        return Denied("no") if (act, subject) == ("publish", "secret") else None

    def submit(number, *subjects):
        return LeaderRequest("s", number, "submit", msgspec.msgpack.encode([1, 1, [[it, None] for it in subjects]]))

    led, errors = Mock(), []
    responder = LeaderResponder(
        "n1", 1, lambda _, it: errors.append(type(from_wire(it.error))), None, object_to, None, None
    )
    responder.on_request("n2", submit(1, "a"), None)
    for request in (submit(2, "a", "secret"), submit(3, 7), submit(4, "a"), submit(4, "a"), submit(5, "a")):
        responder.on_request("n2", request, led)
    assert (errors, led.submit.call_count) == ([NotLeader, Denied, BadRequest, Overloaded], 1)
