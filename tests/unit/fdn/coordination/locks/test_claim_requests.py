"""What clients of any language ask; those of Python are tested in `fdn.client` and `fdn.sync`."""

from typing import Any

import pytest

import fdn.sync
from fdn.errors import BadRequest, Conflict


@pytest.fixture
def ask(agreeing: fdn.sync.Node) -> Any:
    with fdn.sync.Client(agreeing.endpoint) as client:
        yield lambda request, **payload: client.call(request, payload, channel="coordination")


def test_a_write_is_guarded(ask: Any):
    session = ask("fdn.session.open", owner="any language", ttl_s=30.0)
    claim = ask("fdn.line.enter", name="any", session=session)
    put = {"op": "put", "key": "any", "value": "one"}
    assert ask("fdn.kv.txn", then=[put], guards=[{"name": "any", "token": claim["token"]}])["succeeded"]
    assert ask("fdn.line.tell", name="any", claim=claim["claim"], value="here")
    (line,) = ask("fdn.line.look", name="any")
    assert (line["holders"][0]["owner"], line["holders"][0]["value"]) == ("any language", b"here")
    assert ask("fdn.line.leave", name="any", claim=claim["claim"])
    assert not ask("fdn.line.leave", name="any", claim=claim["claim"])
    with pytest.raises(Conflict, match="nobody holds lock 'any'"):
        ask("fdn.kv.txn", then=[put], guards=[{"name": "any", "token": claim["token"]}])
    ask("fdn.session.close", session=session)


def test_a_request_that_is_numbered_is_carried_out_once(ask: Any):
    session = ask("fdn.session.open")
    first = ask("fdn.line.push", kind="queue", name="numbered", value="one", session=session, sequence=1)
    assert ask("fdn.line.push", kind="queue", name="numbered", value="one", session=session, sequence=1) == first
    item = ask("fdn.line.enter", kind="queue", name="numbered", session=session)
    assert (item["value"], item["attempt"]) == (b"one", 1)
    assert ask("fdn.line.enter", kind="queue", name="numbered", session=session, waits=False) is None
    ask("fdn.session.close", session=session)
    assert ask("fdn.line.look", kind="queue", name="numbered")[0]["items"] == 1


@pytest.mark.parametrize(
    ("request_", "payload", "said"),
    [
        ("fdn.line.enter", {"name": "x"}, "without session"),
        ("fdn.line.enter", {"kind": "door", "name": "x"}, "cannot be read"),
        ("fdn.line.wait", {"name": "x", "claim": 1, "until": "noon"}, "until='noon'"),
        ("fdn.line.push", {"name": "x", "value": 7}, "type int"),
        ("fdn.line.look", {"timeout_s": -1}, "timeout_s=-1"),
    ],
)
def test_an_invalid_claim_request_is_refused(ask: Any, request_: str, payload: dict[str, Any], said: str):
    with pytest.raises(BadRequest, match=said):
        ask(request_, **payload)
