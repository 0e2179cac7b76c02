import asyncio

import msgpack
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fdn import errors
from fdn.errors import (
    MESSAGE_BYTES_MAX,
    TRACEBACK_BYTES_MAX,
    ConfigError,
    DeadlineExceeded,
    Error,
    NotFound,
    NotLeader,
    Overloaded,
    RemoteError,
    from_wire,
    to_wire,
)
from fdn.events.patterns.sentences import AmbiguousSentence
from fdn.foundation.session import _ShutDown

TREE = [cls for cls in vars(errors).values() if isinstance(cls, type) and issubclass(cls, Error)]


class Haiku(Exception):
    """An error that a user's handler may raise, and that no other node knows."""


def raised(error: BaseException) -> BaseException:
    try:
        raise error
    except BaseException as caught:
        return caught


def crossed(error: BaseException, node: str = "n1-00") -> Error:
    """The error as the other side sees it: through real bytes, read by the independent reader too."""
    encoded = msgspec.msgpack.encode(to_wire(error, node=node))
    assert msgpack.unpackb(encoded) == msgspec.msgpack.decode(encoded)
    return from_wire(msgpack.unpackb(encoded))


@pytest.mark.parametrize(
    ("name", "code", "retryable", "wire_code"),
    [
        # As drawn at the top of the module, and promised to scripts: neither column may change.
        ("Error", 1, False, "error"),
        ("BadRequest", 2, False, "bad_request"),
        ("ConfigError", 2, False, "config"),
        ("Cancelled", 1, False, "cancelled"),
        ("Compacted", 1, False, "error"),
        ("Conflict", 8, False, "conflict"),
        ("Corrupt", 1, False, "corrupt"),
        ("DeadlineExceeded", 5, False, "deadline_exceeded"),
        ("Denied", 7, False, "denied"),
        ("NoQuorum", 6, True, "no_quorum"),
        ("NotFound", 4, False, "not_found"),
        ("NotLeader", 6, True, "not_leader"),
        ("Overloaded", 1, True, "overloaded"),
        ("RemoteError", 1, False, "remote"),
        ("SoftTimeout", 1, False, "error"),
        ("Unreachable", 3, True, "unreachable"),
        ("VersionMismatch", 3, False, "version_mismatch"),
        ("WorkerDied", 1, False, "worker_died"),
        ("WorkerTimeout", 5, False, "worker_timeout"),
    ],
)
def test_the_tree_is_as_drawn(name: str, code: int, retryable: bool, wire_code: str) -> None:
    cls = getattr(errors, name)
    assert (cls.code, cls.retryable, cls.wire_code) == (code, retryable, wire_code)
    drawing = next(line for line in (errors.__doc__ or "").splitlines() if name in line.split())
    assert str(code) in drawing.split()
    assert ("yes" in drawing.split()) == retryable


def test_the_table_above_holds_the_whole_tree() -> None:
    assert len(TREE) == 19


def test_message_and_hint_are_shown_and_facts_are_kept() -> None:
    error = ConfigError("x = 5: expected 1 to 3", hint="lower x", key="x")
    assert str(error) == "x = 5: expected 1 to 3; lower x"
    assert str(ConfigError("bare")) == "bare"
    assert error.facts == {"key": "x"}


def test_a_missed_deadline_can_be_caught_as_a_timeout() -> None:
    with pytest.raises(TimeoutError):
        raise DeadlineExceeded("took too long", hint="wait longer")
    assert str(DeadlineExceeded("took too long")) == "took too long"
    assert isinstance(DeadlineExceeded("x"), asyncio.TimeoutError)


@pytest.mark.parametrize("cls", [cls for cls in TREE if cls is not RemoteError])
def test_own_errors_cross_as_themselves(cls: type[Error]) -> None:
    back = crossed(raised(cls("it broke", hint="mend it", leader="n2-00", count=7)))
    assert type(back) is cls
    assert (back.message, back.hint, back.node) == ("it broke", "mend it", "n1-00")
    assert back.facts == {"leader": "n2-00", "count": 7}
    assert (back.code, back.retryable) == (cls.code, cls.retryable)
    assert not hasattr(back, "__notes__")


@pytest.mark.parametrize(
    ("cls", "name"),
    [
        (errors.Compacted, "fdn.coordination.key_value.verbs:Compacted"),
        (errors.SoftTimeout, "fdn.services.tasks.context:SoftTimeout"),
        (AmbiguousSentence, "fdn.events.patterns.sentences:AmbiguousSentence"),
        (_ShutDown, "fdn.foundation.session:_ShutDown"),
    ],
)
def test_a_stored_name_does_not_follow_the_module(cls: type[Error], name: str, monkeypatch) -> None:
    monkeypatch.setattr(cls, "__module__", "fdn.elsewhere")
    assert to_wire(cls("x"))["subclass"]["names"] == [name]
    assert type(crossed(cls("x"))) is cls


@pytest.mark.parametrize("module", ["fdn.coordination.kv", "fdn.coordination.key_value.kv"], ids=["0.2.0", "0.3.0"])
def test_compacted_of_an_earlier_release_comes_back_as_compacted(module: str) -> None:
    subclass = {"names": ["absent:Own", f"{module}:Compacted"], "attributes": {}}
    back = from_wire({"code": "error", "message": "gone", "details": {"oldest": 7}, "subclass": subclass})
    assert (type(back), back.facts) == (errors.Compacted, {"oldest": 7})


def test_a_subclass_does_not_inherit_a_stored_name() -> None:
    own = type("Own", (errors.Compacted,), {"__module__": "shop"})
    assert to_wire(own("x"))["subclass"]["names"] == ["shop:Own", "fdn.coordination.key_value.verbs:Compacted"]
    assert [type(crossed(cls("x"))) for cls in (own, errors.Compacted)] == [own, errors.Compacted]


def test_the_leader_hint_crosses() -> None:
    back = crossed(NotLeader("ask another", leader="n2-00"))
    assert isinstance(back, NotLeader)
    assert back.leader == "n2-00"
    assert NotLeader("nobody knows").leader == ""


def test_a_crash_arrives_with_type_message_and_traceback() -> None:
    back = crossed(raised(Haiku("autumn moonlight")))
    assert isinstance(back, RemoteError)
    assert back.remote_type.endswith("Haiku")
    assert back.message == "autumn moonlight"
    assert str(back) == f"{back.remote_type}: autumn moonlight"
    assert back.node == "n1-00"
    assert "in raised" in back.remote_traceback
    assert back.__notes__[0].startswith("Traceback on n1-00:\n")
    assert crossed(raised(ValueError("x"))).remote_type == "ValueError"  # type: ignore[attr-defined]


def test_tracebacks_are_stitched_over_nodes() -> None:
    """A worm of three nodes: each later one shows the frames of all before, and the first one's type stays."""
    first = crossed(raised(Haiku("moonlight")), "n3")
    second = crossed(raised(first), "n2")
    assert isinstance(second, RemoteError)
    assert second.remote_type.endswith("Haiku")
    assert second.node == "n3"
    assert "Traceback on n3" in second.remote_traceback
    assert second.remote_traceback.count("in raised") == 2


def test_a_transmitted_error_is_bounded_and_keeps_the_end_of_a_traceback() -> None:
    body = to_wire(raised(Haiku("é" * 100_000)))
    assert len(body["message"].encode()) <= MESSAGE_BYTES_MAX
    assert len(body["traceback"].encode()) <= TRACEBACK_BYTES_MAX
    assert body["traceback"].startswith("[earlier lines left out]\n")
    assert body["traceback"].endswith("é\n")
    big = to_wire(Error("m", hint="h" * 10_000, **{f"fact{i}": "v" * 10_000 for i in range(100)}))
    assert len(msgspec.msgpack.encode(big)) < 48 * 1024


def test_the_details_hold_only_what_every_reader_understands() -> None:
    error = Error("m", file=object(), items=[1], huge=2**70, ok=1.5)
    assert to_wire(error)["details"] == {"ok": 1.5}


def test_lone_surrogates_do_not_break_the_encoder() -> None:
    assert crossed(Haiku("\ud800 file name")).message == "? file name"


def test_an_error_that_cannot_print_itself_is_reported_all_the_same() -> None:
    class Broken(Exception):
        def __str__(self) -> str:
            raise RuntimeError("no")

    assert "whose __str__ raised RuntimeError" in crossed(raised(Broken())).message


def test_an_unknown_code_becomes_a_remote_error_and_keeps_its_word_on_retrying() -> None:
    back = from_wire({"code": "from_the_future", "message": "m", "retryable": True, "details": {"hint": "x", "n": 1}})
    assert isinstance(back, RemoteError)
    assert back.remote_type == "from_the_future"
    assert back.retryable
    assert back.facts == {"hint": "x", "n": 1}


def test_a_peer_cannot_name_our_arguments() -> None:
    back = from_wire({"code": "not_found", "message": "m", "details": {"hint": "x", "message": "y", "self": "z"}})
    assert isinstance(back, NotFound)
    assert (back.message, back.hint) == ("m", "")


def test_a_peer_can_only_lower_retryable_of_a_known_error() -> None:
    assert from_wire({"code": "overloaded"}).retryable is True
    assert from_wire({"code": "overloaded", "retryable": False}).retryable is False
    assert not from_wire({"code": "unreachable", "retryable": True, "details": {"maybe_carried_out": True}}).retryable
    assert from_wire({"code": "deadline_exceeded", "retryable": True}).retryable is False
    assert isinstance(from_wire({"code": "overloaded"}), Overloaded)


anything = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.binary(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text() | st.integers(), inner),
    max_leaves=10,
)
keys = st.sampled_from(["code", "message", "hint", "node", "details", "traceback", "retryable"])


@pytest.mark.long
@given(anything | st.dictionaries(keys, anything))
def test_no_body_makes_the_reader_raise(body: object) -> None:
    error = from_wire(body)
    assert isinstance(error, Error)
    assert len(str(error)) <= 2 * MESSAGE_BYTES_MAX + 2


def test_a_repeated_request_forgets_that_its_last_try_had_no_effect():
    error = errors.may_have_run(errors.DeadlineExceeded("late", hint="it is not stored", maybe_carried_out=False))
    assert error.facts["maybe_carried_out"] is True
    assert "not stored" not in str(error)


def test_the_refusal_of_a_withdrawn_instance_stays_retryable_until_a_handler_passes_it_on():
    refusal = errors.NotFound("withdrawn", not_begun=True)
    refusal.retryable = True
    received = from_wire(to_wire(refusal, node="n1"))
    assert received.retryable
    passed_on = from_wire(to_wire(errors.raised_by_handler(received), node="n2"))
    assert not passed_on.retryable
    assert "not_begun" not in passed_on.facts
