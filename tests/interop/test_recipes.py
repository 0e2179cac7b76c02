"""Runs the recipes of the wire specification as they are printed, through bare DEALER sockets."""

import itertools
import json
import re
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgpack
import pytest
import zmq

from fdn.testing import NodeProcess
from tests.docs.snippets import blocks
from tests.interop.peers import PATIENCE_S, ROOT

pytestmark = pytest.mark.slow

HELLO, WELCOME, CALL, REPLY, ERROR = 1, 2, 5, 6, 7
RECIPES: Final = [block.text for block in blocks(ROOT / "docs/spec/0001-wire.md") if block.language == "recipe"]
NAME: Final = re.compile(r"\b[A-Z][A-Z_0-9]*\b")

Ask = Callable[[str, Any], Any]


def dial(socket: "zmq.Socket[bytes]", endpoint: str, channel: str = "coordination") -> Ask:
    """Return a function that sends a CALL. It returns an ERROR's body under the key `error`."""
    ids = itertools.count(1)

    def ask(to: str, body: Any, kind: int = CALL) -> Any:
        socket.send(b"\x01" + msgpack.packb([[kind, to, next(ids), int(1000 * PATIENCE_S), None, body]]))
        while True:
            assert socket.poll(int(1000 * PATIENCE_S)), f"{to} has no answer"
            for answer in msgpack.unpackb(socket.recv()[1:], strict_map_key=False):
                if answer[0] in (WELCOME, REPLY, ERROR):
                    return {"error": answer[5]} if answer[0] == ERROR else answer[5]

    socket.connect(endpoint)
    hello = {"versions": [1, 1], "cluster": "test", "role": "client", "identity": {"node": "reader-1"}}
    ask("", hello | {"channel": channel, "epoch": 1}, HELLO)
    return ask


@pytest.fixture
def context() -> "Iterator[zmq.Context[zmq.Socket[bytes]]]":
    opened: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    opened.linger = 0
    yield opened
    opened.term()


def check(shown: Any, found: Any, numbers: dict[str, int]) -> None:
    """Compare an answer with the printed part of it. A name's first appearance defines its number."""
    if isinstance(shown, dict):
        assert shown.keys() <= found.keys(), found
        for key, value in shown.items():
            check(value, found[key], numbers)
    elif isinstance(shown, list):
        for pair in zip(shown, found, strict=True):
            check(*pair, numbers)
    elif isinstance(shown, str) and NAME.fullmatch(shown):
        assert numbers.setdefault(shown, found) == found > 0
    else:
        assert shown == (found.decode() if isinstance(found, bytes) else found)


@pytest.mark.parametrize("recipe", RECIPES, ids=["watch", "lock", "barrier"])
def test_a_recipe_gets_the_documented_replies(recipe: str, town: list[NodeProcess], context: Any) -> None:
    numbers: dict[str, int] = {}
    with context.socket(zmq.DEALER) as first, context.socket(zmq.DEALER) as second:
        ask = dial(first, town[0].endpoint)
        ask_elsewhere = dial(second, town[1].endpoint)
        ask("fdn.kv.get", {"key": "any", "timeout_s": PATIENCE_S})  # waits for the first election
        for step in re.split(r"\n+(?=fdn\.)", recipe):
            request, shown = step.split("→")
            to, text = request.split(maxsplit=1)
            body = json.loads(NAME.sub(lambda name: str(numbers[name[0]]), text))
            answer = ask(to, body)
            print(step, "has the answer", answer)
            check(json.loads(NAME.sub(r'"\g<0>"', shown)), answer, numbers)
            if to == "fdn.line.enter" or "sequence" in body:
                assert ask_elsewhere(to, body) == answer


def test_a_system_request_on_data_names_the_right_channel(town: list[NodeProcess], context: Any) -> None:
    with context.socket(zmq.DEALER) as socket:
        ask = dial(socket, town[0].members()["n1"]["endpoints"]["data"], "data")
        error = ask("fdn.kv.get", {"key": "color"})["error"]
    assert error["code"] == "not_found"
    assert "coordination channel" in error["hint"]


def test_a_plain_req_socket_is_logged_with_a_hint(town: list[NodeProcess], context: Any) -> None:
    with context.socket(zmq.REQ) as socket:
        socket.connect(town[0].endpoint)
        socket.send(b"hello")
        assert town[0].wait_log("plain REQ socket.*`fdn bridge`")
