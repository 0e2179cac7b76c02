"""Which changes of a handler break its callers."""

import enum
import uuid
from collections.abc import AsyncIterator
from typing import Annotated, Any, Literal

import msgspec
import pydantic
import pytest

import fdn
from fdn.errors import BadRequest
from fdn.messages.payloads import decode, decoder_of, encode, received_form
from fdn.services.code.breaks.declared_events import event_breaks
from fdn.services.code.breaks.findings import BuildBreak
from fdn.services.code.breaks.handler_contracts import handler_breaks
from fdn.services.code.breaks.python_calls import function_breaks, interface_changes
from fdn.services.code.contracts import Contract, contracts_of
from fdn.services.code.name_resolution import CodeLookup
from fdn.services.code.outline import outline_of, stub_of
from fdn.services.code.shapes import WireShape, shape_mismatches, shape_of_type

Item = msgspec.defstruct("Item", [("name", str)])
Counted = msgspec.defstruct("Counted", [("name", str), ("count", int)])
Optional = msgspec.defstruct("Optional", [("name", str), ("count", int, 1)])
Closed = msgspec.defstruct("Closed", [("name", str)], forbid_unknown_fields=True)
Renamed = msgspec.defstruct("Renamed", [("title", str)], rename={"title": "name"})
Row = msgspec.defstruct("Row", [("name", str)], array_like=True)
Model = pydantic.create_model("Model", name=(str, ...), count=(int, ...))
Color = enum.Enum("Color", {"RED": "red", "BLUE": "blue"})


class Tree(msgspec.Struct):
    below: list["Tree"]


@pytest.mark.parametrize(
    ("sent", "value", "accepted"),
    [
        (int, 1, float),
        (float, 1.5, int),
        (int, 1, int | None),
        (int | None, None, int),
        (bool, True, int),
        (str, "x", uuid.UUID),
        (uuid.UUID, uuid.UUID(int=1), str),
        (str, "x", bytes),
        (int, 0, Annotated[int, msgspec.Meta(ge=1)]),
        (Color, Color.BLUE, Literal["red"]),
        (Color, Color.BLUE, str),
        (str, "x", Color),
        (list[int], [1], list[str]),
        (list[int], [1], set[int]),
        (tuple[int, int], (1, 2), tuple[int]),
        (dict[str, int], {"a": 1}, dict[str, str]),
        *((Item, Item("tea"), each) for each in (Counted, Optional, Renamed, Row, Model, dict[str, str], Item | None)),
        *((Counted, Counted("tea", 1), each) for each in (Item, Closed, Model, dict[str, str])),
        (Tree, Tree([Tree([])]), Tree),
    ],
)
def test_the_comparison_of_types_agrees_with_the_decoder(sent: Any, value: Any, accepted: Any):
    try:
        decode(received_form(encode(value)), decoder_of(accepted))
        is_refused = False
    except BadRequest:
        is_refused = True
    assert any(shape_mismatches(shape_of_type(sent), shape_of_type(accepted), "value")) == is_refused


@pytest.mark.parametrize(
    ("fields", "reasons"),
    [
        ([("cents", int, 0)], ["order.amount is dropped, and order.cents takes its default"]),
        ([("cents", int, msgspec.field(default=0, name="amount"))], []),
        ([("amount", int), ("cents", int, 0)], []),
        ([("note", str, "")], []),
    ],
)
def test_a_renamed_field_with_a_default_is_named(fields, reasons):
    sent, accepted = (shape_of_type(msgspec.defstruct("Order", it)) for it in ([("amount", int)], fields))
    assert [*shape_mismatches(sent, accepted, "order")] == reasons


class Page[T](msgspec.Struct, omit_defaults=True):
    limit: T | None = None


def finish(**members: Any) -> Any:
    return enum.Enum("Finish", members)


def sampling(default: Any, *, omits: bool = True, kind: Any = Any, name: str = "limit") -> Any:
    return msgspec.defstruct("Sampling", [(name, kind, default)], omit_defaults=omits)


@pytest.mark.parametrize(
    ("sent", "accepted", "reason"),
    [
        (finish(STOP=0, LENGTH=1), finish(LENGTH=0, STOP=1), "sent as STOP (0), and read as LENGTH"),
        (finish(STOP=0), finish(ABORT=0, STOP=1) | None, "sent as STOP (0), and read as ABORT"),
        (list[finish(A="a", B="b")], list[finish(A="b", B="a")], "sent as A ('a'), and read as B"),
        (finish(STOP=0, LENGTH=1), finish(LENGTH=1, STOP=0, ABORT=2), ""),
        (finish(STOP=0), finish(HALT=0), ""),
        (finish(STOP=0), finish(HALT=0, STOP=0), ""),
        (finish(STOP=0), int, ""),
        (sampling(16), sampling(256), "left out when it is 16, and then read as 256"),
        (sampling(None), sampling(1, omits=False), "left out when it is null"),
        (sampling(Color.RED), sampling(Color.BLUE), 'read as "blue"'),
        (sampling([]), sampling(None), "left out when it is []"),
        (sampling(16), sampling(msgspec.UNSET), "read as UNSET"),
        (sampling(16), pydantic.create_model("Sampling", limit=(int, 256)), "read as 256"),
        (Page[int], sampling(1), "left out when it is null"),
        (sampling(16, omits=False), sampling(256, omits=False), ""),
        (sampling(16), sampling(16, omits=False), ""),
        (sampling(16), sampling(16.0), ""),
        (sampling([]), sampling(()), ""),
        (sampling(float("nan")), sampling(float("nan")), ""),
        (sampling(msgspec.UNSET), sampling(1), ""),
        (sampling(msgspec.field(default_factory=uuid.uuid4)), sampling(msgspec.field(default_factory=uuid.uuid4)), ""),
    ],
)
def test_a_value_that_would_change_its_meaning_is_named(sent: Any, accepted: Any, reason: str):
    found = "; ".join(shape_mismatches(shape_of_type(sent), shape_of_type(accepted), "value"))
    assert reason in found
    assert bool(found) == bool(reason)


def test_the_shapes_of_the_last_release_still_compare():
    released = {"kind": "choice", "name": "Color", "values": ["red", "blue"]}
    fields = [{"name": "limit", "shape": released, "is_required": False}]
    old = msgspec.convert({"kind": "record", "name": "Sampling", "fields": fields}, WireShape)
    same, renamed = (shape_of_type(sampling(Color.RED, kind=Color, name=it)) for it in ("limit", "shade"))
    assert [*shape_mismatches(old, same, "it"), *shape_mismatches(same, old, "it")] == []
    assert [*shape_mismatches(old, renamed, "it")] == ["it.limit is dropped, and it.shade takes its default"]


def on_items(published: Any = None, subscribed: Any = None, pattern: str = "items.*") -> list[Contract]:
    def handler(item: subscribed) -> None: ...

    shop, audit = fdn.App("shop"), fdn.App("audit")
    if published is not None:
        shop.publishes(pattern, published)
    if subscribed is not None:
        audit.subscribe("*.new")(handler)
    return [it for app in (shop, audit) for it, _ in contracts_of(app, {})]


@pytest.mark.parametrize(
    ("running", "new", "reason"),
    [
        (on_items(Counted), on_items(Item), "payload.count is required, and is not sent"),
        (on_items(Counted), on_items(Item, pattern="items.new"), "payload.count is required"),
        (on_items(sampling(16)), on_items(sampling(256)), "left out when it is 256"),
        (on_items(None, Counted), on_items(Item), "handler, item.count is required"),
        (on_items(Item), on_items(None, Counted), "handler, item.count is required"),
        (on_items(Item), on_items(Counted), ""),
        (on_items(Item), on_items(Renamed), ""),
        (on_items(Item), on_items(), ""),
        (on_items(Item), on_items(int, pattern="others.*"), ""),
        (on_items(None, Item), on_items(Counted), ""),
        (on_items(Item, Counted), on_items(Item, Counted), ""),
        (on_items(Counted), on_items(None, sampling(0, kind=int)), ""),
    ],
)
def test_a_declared_event_is_judged_by_its_readers(running: list[Contract], new: list[Contract], reason: str):
    found = "; ".join(text for each in event_breaks(running, new) for text in each.reasons)
    assert reason in found
    assert bool(found) == bool(reason)
    assert [it for it in handler_breaks(running, new, CodeLookup([]), []) if it.kind == "event"] == []


def test_a_literal_payload_does_not_escape_a_swapped_enum():
    def declared(kind: Any) -> list[Contract]:
        def pay(reason: kind) -> None: ...

        (app := fdn.App()).service("pay")(pay)
        return [it for it, _ in contracts_of(app, {})]

    lookup = CodeLookup([(outline_of("front", "0", "n.call('pay', 0)", is_package=False), ())])
    [found] = handler_breaks(declared(finish(A=0, B=1)), declared(finish(A=1, B=0)), lookup, [])
    assert [it.line for it in found.callers] == [1]


def contract(signature: str) -> Contract:
    names: dict[str, Any] = {"fdn": fdn, "Item": Item, "Counted": Counted, "AsyncIterator": AsyncIterator}
    exec(f"async def handler{signature}: {'yield' if 'Iterator' in signature else '...'}", names)  # noqa: S102
    app = fdn.App()
    app.service("pay")(names["handler"])
    return next(contracts_of(app, {fdn.Node: None}))[0]


def breaks(old: str, new: str, caller: str = "") -> list[BuildBreak]:
    lookup = CodeLookup([(outline_of("front", "0", caller, is_package=False), ())])
    return [*handler_breaks([contract(old)], [contract(new)], lookup, [])]


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ("(a: int)", "(b: int, node: fdn.Node, context: fdn.Context)", ""),
        ("()", "(a: int = 1)", ""),
        ("(a: int, b: int)", "(a: int, b: int, c: int = 1)", ""),
        ("(item: Counted)", "(name: str, count: int)", ""),
        ("(name: str, count: int)", "(item: Counted)", ""),
        ("() -> None", "() -> int", ""),
        ("() -> Item", "() -> Counted", ""),
        ("(a: int)", "(a: int, b: int = 1)", "takes a map of a, b"),
        ("(a)", "(a, b=1)", "takes a map of a, b"),
        ("()", "(a: int)", "a is required"),
        ("()", "(a: int = 1, b: int = 1)", "takes a map"),
        ("(a: int)", "()", "takes none"),
        ("(a: int, b: int)", "(a: int)", "read as int"),
        ("(a: int, b: int = 1)", "(a: int, b: int)", "b is required"),
        ("(a: int, b: int)", "(b: int, a: int)", "position"),
        ("(a: int, b: int, c: int = 1)", "(a: int, b: int)", "c is gone"),
        ("() -> Counted", "() -> Item", "the reply.count"),
        ("() -> int", "() -> int | None", "sent as None"),
        ("() -> int", "() -> AsyncIterator[int]", "the reply is a stream"),
    ],
)
def test_a_changed_signature_is_judged_by_its_payload(old: str, new: str, reason: str):
    found = "; ".join(text for each in breaks(old, new) for text in each.reasons)
    assert reason in found
    assert bool(found) == bool(reason)


def test_a_model_is_judged_by_its_input():
    def declared(*kinds: Any) -> list[Contract]:
        app = fdn.App()
        for version, kind in enumerate(kinds):

            def run(self: object, inputs: Any) -> Any: ...

            run.__annotations__["inputs"] = list[kind]
            app.model("mood", version=str(version))(type("Mood", (), {"run": run}))
        app.vote("jury", ["mood", "other"])
        return [it for it, _ in contracts_of(app, {})]

    def broken(old: list[Contract], new: list[Contract]) -> list[str]:
        return [it.name for it in handler_breaks(old, new, CodeLookup([]), [])]

    assert broken(declared(Item), declared(Counted)) == ["mood"]
    assert broken(declared(Item), declared(Optional)) == []
    assert broken(declared(str, int), declared(str, int)) == []


def test_a_caller_that_already_sends_the_parameter_is_not_named():
    source = "n.call('pay', {'a': x, 'b': 2})\nn.call('pay', {'a': x})\nn.call('pay', payload)"
    [found] = breaks("(a: int, b: int = 1)", "(a: int, b: int)", source)
    assert [it.line for it in found.callers] == [2, 3]


def test_a_literal_payload_is_compared_with_a_new_annotation():
    [found] = breaks("(a)", "(a: int)", "n.call('pay', 1)\nn.call('pay', 'one')")
    assert [it.line for it in found.callers] == [2]


@pytest.mark.parametrize(
    ("new", "lines"),
    [
        ("def net(a, b=1, c=2): ...", []),
        ("def net(a, b): ...", [2]),
        ("def net(b=1, a=0): ...", [2, 3]),
        ("def gross(a, b=1): ...", [2, 3, 4]),
        ("from elsewhere import net", []),
    ],
)
def test_a_changed_function_names_the_calls_that_do_not_fit(new: str, lines: list[int]):
    changes = interface_changes("shop.prices", stub_of("def net(a, b=1): ..."), stub_of(new))
    caller = "from shop.prices import net\nnet(1)\nnet(1, 2)\nnet(a=1, b=2)"
    lookup = CodeLookup([(outline_of("front", "0", caller, is_package=False), ())])
    assert [it.line for each in function_breaks(changes, lookup) for it in each.callers] == lines


@pytest.mark.parametrize(
    ("old", "new", "lines"),
    [
        ("from shop.prices import net", "", [2, 3, 4]),
        ("from shop.prices import net", "from shop.prices import *", []),
        ("from shop.prices import net, gross", "def net(): ...", []),
        ("def net(): ...", "async def net(): ...", [2]),
        ("async def net(): ...", "def net(): ...", [3]),
    ],
)
def test_a_lost_import_and_a_swap_of_def_and_async_def_name_their_calls(old: str, new: str, lines: list[int]):
    caller = "import shop\nshop.net()\nasync def f(): await shop.net()\nrun(shop.net())"
    lookup = CodeLookup([(outline_of("front", "0", caller, is_package=False), ())])
    found = function_breaks(interface_changes("shop", stub_of(old), stub_of(new)), lookup)
    assert [it.line for each in found for it in each.callers] == lines
