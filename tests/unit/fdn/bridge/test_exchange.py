"""A stopping tunnel tells an unanswered request from a pause."""

import pytest

from fdn.bridge.tunnels.exchange import Exchange

CHUNKS = {"message": b"\0\2hi", "ping": b"\4\7\4PING\0\0", "pong": b"\4\5\4PONG"}
CHUNKS["request"] = b"\1\0\0\2hi"
CHUNKS["curve_request"] = b"\0\x21\7MESSAGE" + bytes(25)
CHUNKS["curve_message"] = b"\0\x23\7MESSAGE" + bytes(27)


@pytest.mark.parametrize(
    ("kinds", "turns", "waits", "warns"),
    [
        ("REQ REP", "", False, False),
        ("REQ REP", ">message >message", True, True),
        ("REQ REP", ">message >ping <pong", True, True),
        ("REQ REP", ">message <message >ping", False, False),
        ("ROUTER REQ", "<message", True, True),
        ("PUSH PULL", ">message", False, False),
        ("SUB PUB", ">message", False, False),
        ("DEALER ROUTER", ">message <message >message", True, True),
        ("DEALER ROUTER", ">message >message", True, False),
        ("DEALER ROUTER", ">message", True, False),
        ("DEALER ROUTER", ">message later", False, False),
        ("DEALER ROUTER", ">message later >message", False, False),
        ("DEALER ROUTER", ">message later <message >message later", True, True),
        ("DEALER ROUTER", ">request later", True, True),
        ("DEALER ROUTER", ">curve_request later", True, True),
        ("DEALER ROUTER", ">curve_message later", False, False),
    ],
)
def test_only_a_requesters_last_message_delays_a_stop(kinds, turns, waits, warns):
    now = 0
    exchange = Exchange(lambda: now)
    for kind, is_local in zip(kinds.encode().split(), (True, False), strict=True):
        ready = b"\5READY\x0bSocket-Type" + len(kind).to_bytes(4) + kind
        for byte in b"\xff".ljust(64, b"\0") + bytes([4, len(ready)]) + ready:
            exchange.on_bytes(bytes([byte]), is_local=is_local)
    for turn in turns.split():
        if turn == "later":
            now += 60
        else:
            exchange.on_bytes(CHUNKS[turn[1:]], is_local=turn[0] == ">")
    assert (exchange.may_await_reply, exchange.awaits_reply) == (waits, warns)
