"""A value arrives as its sender meant it, or fdn says what changes."""

import asyncio
import collections
import contextlib
import datetime
import decimal
import importlib
import io
import re
import sys
import uuid
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
import pydantic
import pytest
from pydantic import AfterValidator, BaseModel, Field, PlainSerializer

import fdn
from fdn.cli.call_payloads import items_of
from fdn.events.patterns.pattern_file import named_sentence
from fdn.messages.encoding import encode_inline
from fdn.messages.json_forms.json_schema import TypeDescriber
from fdn.messages.payloads import decode, decoder_of, encode, received_form
from fdn.services.actors.state_codec import LoadedState, StateCodec
from fdn.services.gateway import bodies
from fdn.services.tasks.commands.argument_lines import read_argument_lines
from fdn.services.workflows.call_identity import digests_of
from fdn.testing import Cluster, virtual
from fdn.values.unset_marks import without_marks

MOMENT = datetime.datetime.fromisoformat("2030-01-01T00:30+01:00")


class Update(BaseModel, extra="forbid"):
    name: str | None = None
    x: int | None = None
    phone: Annotated[str | None, AfterValidator(str.strip)] = None  # raises for its default
    key: uuid.UUID = Field(default_factory=uuid.uuid4, alias="the-key")
    tags: list[str] = []


class Cat(Update):
    kind: Literal["cat"] = "cat"


class Dog(Update):
    kind: Literal["dog"] = "dog"


class Home(BaseModel):
    pets: dict[uuid.UUID, list[Annotated[Cat | Dog, Field(discriminator="kind")]]] = {}
    rows: pydantic.RootModel[list[Update]] | None = None
    other: Any = None


def given(model: Update) -> list[str]:
    return sorted(model.model_fields_set)


def warned(caplog) -> list[str]:
    return re.findall(r"\[fdn warning (\w+)\]", caplog.text)


class Profile(BaseModel):
    name: str = ""
    age: int = 0


def test_a_partial_update_arrives_without_the_fields_that_it_has_not_set():
    arrived = decode(received_form(encode(Profile(age=3))), decoder_of(Profile))
    assert arrived.model_dump(exclude_unset=True) == {"age": 3}


@pytest.mark.parametrize("size", [0, 1_000_000])
def test_nested_models_keep_their_values_and_their_unset_fields(size):
    home = Home(pets={uuid.uuid4(): [Dog(x=None), Cat(name="a")]}, rows=[Update()])
    home.rows.root[0].tags.append("changed in place")
    arrived, _ = decode(received_form(encode((home, bytes(size)))), decoder_of(tuple[Home, bytes]))
    assert arrived == home
    assert arrived.model_dump(exclude_unset=True) == home.model_dump(exclude_unset=True)


def test_marks_change_no_plain_value_and_no_digest():
    partial = Update(name="a")
    whole = Update.model_construct(set(Update.model_fields), **vars(partial))
    assert without_marks(encode_inline(partial)) == msgspec.msgpack.encode(partial.model_dump(by_alias=True))
    assert digests_of("step", {"change": partial}) == digests_of("step", {"change": whole})
    assert decode(encode(Home(other=partial)), decoder_of(Home)).other == decode(encode(whole))


@virtual
async def test_unset_fields_cross_each_path(caplog):
    app, change, events = fdn.App("users"), Update(x=None), asyncio.Queue()

    @app.task
    async def echo(value: Update) -> Update:
        return value

    @app.workflow
    async def relay(value: Update, flow: fdn.Flow) -> list[Update]:
        found = [await flow.step(echo, value), await flow.child(echo, value), await flow.signal("go", type=Update)]
        return [*found, await flow.answer("ask", echo)]

    @app.actor("user")
    class User:
        state: list[Update]

        async def add(self, value: Update) -> list[Update]:
            self.state.append(value)
            return self.state

    @app.subscribe("changed")
    async def on_event(value: Update) -> None:
        events.put_nowait(value)

    async with Cluster(2, app=app) as cluster:
        node, client = cluster[0], cluster.client()
        cluster[1].serve("on_node", echo)
        node.serve("note", on_event)
        await client.serve("on_client", echo)
        await cluster.advance(1)
        for sender in (node, client):
            run = await sender.submit(relay, change)
            await run.signal("go", change)
            await sender.cast("note", change)
            await sender.publish("changed", change)
            arrived = [
                await sender.call("on_node", change, returns=Update),
                await sender.call("on_client", change, returns=Update),
                await run.update("ask", change, returns=Update),
                *await run.result(30),
                *await sender.actor(User, "a").add(change),
                *[await events.get() for _ in range(3)],
            ]
            await sender.actors.stop(User, "a")
            assert [(it, given(it)) for it in arrived] == [(change, ["x"])] * len(arrived)
        for spelling in (change, msgspec.Raw(without_marks(encode_inline(change)))):
            assert len(await client.actor(User, "b", id="once").add(spelling)) == 1
        plain = await client.call("on_node", change)
        assert (type(plain), [*map(type, plain)]) == (dict, [str] * 5)
    assert warned(caplog) == []


class Account(BaseModel):
    name: str = ""
    token: str = Field("", exclude=True)
    card: Annotated[str, PlainSerializer(lambda it: "****")] = Field("", alias="Card")
    at: Annotated[datetime.datetime, PlainSerializer(lambda it: f"{it:%Y-%m-%d %H:%M}")] = MOMENT
    salted: list[Annotated[str, AfterValidator(lambda it: it + "!")]] = []
    key: uuid.UUID | str = ""
    parent: "Account | None" = Field(None, exclude=True)


def account(name):
    parent = Account(token="hidden", Card="hidden")
    return Account(name=name, token=f"hidden {name}", Card="hidden", salted=["a"], key=uuid.UUID(int=1), parent=parent)


@pytest.mark.parametrize(
    ("kind", "wrap"),
    [
        (Account, lambda it: it),
        (dict[int, list[Account | Home]], lambda it: {1: [it]}),
        (collections.deque[Account], lambda it: collections.deque([it])),
    ],
)
def test_a_state_reloads_equal_and_its_shown_form_hides_what_it_hid(kind, wrap):
    codec, model = StateCodec(kind, 1, {}), account("a" * 2000)
    state = LoadedState(wrap(model))
    for number in range(70):
        model.token = f"hidden {number}"
        stored, notes = codec.save("a/a", state)
        assert codec.load("a/a", stored, 1, notes).value == state.value
    assert (b"hidden" in stored, codec.save("a/a", state)) == (False, None)


@pytest.mark.parametrize(
    ("migrate", "tokens"),
    [
        (lambda rows: [it | {"name": it["name"].upper()} for it in rows], ["hidden a", "hidden b"]),
        (lambda rows: [it | {"token": "new"} for it in rows], ["new", "new"]),
        (lambda rows: rows[::-1], None),
        (lambda rows: rows[1:], None),
        (lambda rows: rows[:1], ["hidden a"]),
    ],
)
def test_a_migration_gives_no_hidden_value_to_another_model(migrate, tokens):
    stored, notes = StateCodec(list[Account], 1, {}).save("a/a", LoadedState([account("a"), account("b")]))
    with contextlib.nullcontext() if tokens else pytest.raises(fdn.VersionMismatch, match="would lose the excluded"):
        state = StateCodec(list[Account], 2, {1: migrate}).load("a/a", stored, 1, notes)
        assert [it.token for it in state.value] == tokens


@pydantic.dataclasses.dataclass(config={"extra": "forbid", "alias_generator": str.upper, "populate_by_name": True})
class Options:
    dry_run: bool = Field(False, validation_alias=pydantic.AliasChoices("dryRun", pydantic.AliasPath("run", 0)))
    cents: int = 1


@pytest.mark.parametrize("checks", [True, False])
@pytest.mark.parametrize("sent", [{"dryRun": True}, {"run": [True]}, {"dry_run": True}])
def test_a_dataclass_takes_its_aliases_and_its_own_names(sent, checks):
    assert decode(encode([sent | {"CENTS": 2}]), decoder_of(list[Options | None], checks=checks)) == [Options(True, 2)]


def test_the_gateway_scores_no_member_that_a_tag_excludes(monkeypatch):
    describer, rows = TypeDescriber(), [{"kind": "dog", "x": 1.0}, {}, {"x": 1}]
    monkeypatch.delattr(bodies.SchemaWalker, "_score")
    read = bodies.from_json(rows, describer.describe(list[Cat | Dog]), describer.definitions)
    assert repr(read) == repr([{"kind": "dog", "x": 1}, {}, {"x": 1}])


@pytest.mark.parametrize("other", [datetime.datetime, datetime.timedelta, bool])
def test_the_gateway_lets_no_other_member_take_a_number_that_breaks_its_bound(other):
    describer = TypeDescriber()
    schema = describer.describe(pydantic.create_model("Api", it=(Annotated[int, Field(multiple_of=5)] | other, ...)))
    assert bodies.from_json({"it": 5}, schema, describer.definitions) == {"it": 5}
    with pytest.raises(fdn.BadRequest, match=r"constraint - at `\$.it`"):
        bodies.from_json({"it": 1}, schema, describer.definitions)


DEFERRED = """
from __future__ import annotations
from typing import TYPE_CHECKING
import fdn
if TYPE_CHECKING:
    import decimal
    from pathlib import Path as File
    from only_for_type_checkers import Unused
app = fdn.App("files")

@app.task
async def price(file: File, each: decimal.Decimal) -> decimal.Decimal:
    return len(file.parts) * each
"""


@virtual
async def test_an_import_for_type_checkers_gives_its_type(tmp_path, monkeypatch):
    (tmp_path / "deferred_app.py").write_text(DEFERRED)
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module("deferred_app")
    async with Cluster(1, app=module.app) as cluster:
        run = await cluster[0].submit(module.price, Path("a/b"), decimal.Decimal("0.1"))
        assert await run.result(30) == decimal.Decimal("0.2")
    del sys.modules["deferred_app"]


@pytest.mark.parametrize("tags", [{"zone": "eu", "gpu": True}, "zone=eu, gpu", ["zone=eu", "gpu"]])
def test_tags_keep_their_values(tags):
    assert fdn.Node(tags=tags).settings.tags == ("zone=eu", "gpu")


def test_ordinary_files_are_read_as_meant(tmp_path):
    (tmp_path / "items").write_bytes(b"1\r2\r\n\n3")
    assert [*items_of(str(tmp_path / "items"))] == [1, 2, 3]
    assert [*read_argument_lines(io.BytesIO(b"```json\n# users\n#ff0000\n[1]\n```"), "list", False, print)] == [
        ["#ff0000"],
        [1],
    ]
    assert named_sentence("rule", {"when": "", "severity": "CRITICAL"}).severity == "critical"
