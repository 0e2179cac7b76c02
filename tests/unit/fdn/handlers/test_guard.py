from typing import Any

import pytest

from fdn.errors import Denied, from_wire
from fdn.handlers.access_guard import AccessGuard
from fdn.messages.payloads import decode
from fdn.runtime.data.data_plane import NoTicket
from fdn.transports.wire.envelope import Envelope, Kind


class Peer:
    def __init__(self, peer: str, is_client: bool) -> None:
        self.peer = peer
        self.is_client = is_client
        self.answers: list[Envelope] = []
        self.reply = self.answers.append
        self.outlet: Any = None

    def withdraw(self, call_id: int) -> None: ...


class Rig:
    """A guard that lets everybody do everything to `open`."""

    def __init__(self) -> None:
        self.asked: list[tuple[str, str, str]] = []
        self.handled: list[Envelope] = []
        self.guard = AccessGuard("n1-1", self._object_to)
        self.shop, self.node = Peer("shop-1", True), Peer("n2-1", False)

    def _object_to(self, *asked: str) -> Denied | None:
        self.asked.append(asked)  # type: ignore[arg-type]
        return None if asked[2] == "open" else Denied("no", rule="r")

    def give(self, peer: Peer, act: str, envelope: Envelope) -> None:
        handler = self.guard.wrap(act, lambda origin, envelope, ticket: self.handled.append(envelope))
        handler(peer, envelope, NoTicket())


@pytest.fixture
def rig() -> Rig:
    return Rig()


def test_an_allowed_action_is_checked_once_until_rules_change(rig: Rig):
    for number in range(3):
        rig.give(rig.shop, "call", Envelope(Kind.CALL, "open@n2", number + 1))
    assert len(rig.handled) == 3
    assert rig.asked == [("shop-1", "call", "open")]
    rig.guard.clear_cache()
    rig.give(rig.shop, "call", Envelope(Kind.CALL, "open", 9))
    assert len(rig.asked) == 2


@pytest.mark.parametrize(
    ("kind", "is_client", "number", "answered"),
    [
        (Kind.CALL, True, 7, 7),
        (Kind.CALL, False, 7, 7),
        (Kind.CAST, True, 0, 0),
        (Kind.CAST, False, 0, 0),
        (Kind.EVENT, True, 7, 7),
        (Kind.SUBSCRIBE, True, 7, 7),
    ],
)
def test_a_denied_request_gets_a_reply_and_goes_no_further(
    rig: Rig, kind: Kind, is_client: bool, number: int, answered: int
):
    peer = rig.shop if is_client else rig.node
    rig.give(peer, "call", Envelope(kind, "secret", number))
    (answer,) = peer.answers
    assert (answer.kind, answer.id, rig.handled) == (Kind.ERROR, answered, [])
    error = from_wire(decode(answer.body))
    assert isinstance(error, Denied)
    assert error.facts == {"rule": "r"}


def test_acknowledged_messages_of_members_are_checked_where_they_are_acknowledged(rig: Rig):
    cast = Envelope(Kind.CAST, "secret", 7)
    rig.give(rig.node, "call", cast)
    assert rig.handled == [cast]
    assert rig.guard.check_acked_message(rig.node, cast)
    assert not rig.guard.check_acked_message(rig.node, Envelope(Kind.EVENT, "open", 7))
    assert [act for _, act, _ in rig.asked] == ["call", "publish"]


def test_everybody_may_ping(rig: Rig):
    rig.give(rig.shop, "call", Envelope(Kind.CALL, "fdn.node.ping", 1))
    assert (len(rig.handled), rig.asked) == (1, [])
    for act in ("serve", "publish", "subscribe"):
        rig.give(rig.shop, act, Envelope(Kind.SUBSCRIBE, "fdn.node.ping", 1))
    assert len(rig.handled) == 1, "but not answer pings, or do what else has that name"


def test_the_permission_cache_is_bounded(rig: Rig):
    for number in range(5000):
        rig.give(rig.shop, "call", Envelope(Kind.CALL, f"open@{number}", 1))
    assert len(rig.guard._allowed["call"]["shop-1"]) == 1024
    for number in range(40_000):  # one client with ever new ids
        rig.give(Peer(f"shop-{number // 1000 + 2}", True), "call", Envelope(Kind.CALL, f"open@{number}", 1))
    assert sum(map(len, rig.guard._allowed["call"].values())) <= 32_768
    assert len(rig.handled) == 45_000
