"""The gateway shows the declared fields alone, and masks secret types, on each route that returns a value."""

import dataclasses
from collections.abc import AsyncIterator, Iterable, Mapping
from typing import Any, Generic, Literal, TypeVar

import msgspec
import pydantic
import pytest

import fdn
import fdn.sync
from fdn.messages.encoding import encode_inline
from fdn.messages.json_forms.json_schema import TypeDescriber
from fdn.messages.payloads import decode_masked
from fdn.services.gateway.result_filter import ResultFilter
from fdn.services.schema import part as schema_part
from fdn.values.secret_marks import MASK, masked
from fdn.values.unset_marks import with_json_mark, without_marks
from tests.integration.gateway.conftest import Gateway, events

app = fdn.App("users")


class User(pydantic.BaseModel):
    name: str
    token: pydantic.SecretStr | None = None


class StoredUser(User):
    password_hash: str = "private"


STORED = StoredUser(name="Ada", token="private")
SENT = {"name": "Ada", "token": "private", "password_hash": "private"}  # a `StoredUser` would be refused
SHOWN = {"name": "Ada", "token": MASK}


@app.service("user")
async def user() -> User:
    return STORED


@app.service("users")
async def users() -> AsyncIterator[list[User]]:
    yield [STORED]


@app.service("loose")
async def loose(padding: int) -> "Undefined":  # noqa: F821  # it must not cost the other signatures
    return {"user": User(name="Ada", token="private"), "padding": "x" * padding}


T = TypeVar("T")
Row = TypeVar("Row")


class Page(pydantic.BaseModel, Generic[T]):
    rows: list[T]


class Repository(Generic[T]):
    async def page(self) -> Page[T]:
        return Page(rows=[STORED])

    async def first(self) -> T:
        return STORED


class Cached(Repository[Row]):
    pass


@app.service("accounts")
class Accounts(Cached[User]):
    async def wrong(self) -> User:
        return [STORED]

    async def unsendable(self) -> Any:
        return Unsendable()


class Unsendable(pydantic.BaseModel):
    size: int = 1

    @pydantic.field_serializer("size")
    def _load(self, size):
        raise ConnectionError(f"db://me:{STORED.password_hash}@host")


@app.task
async def count(fails: bool) -> Any:
    return Unsendable() if fails else 1


@app.task
async def copy(user: User, other: Any = None) -> User:
    assert user.token.get_secret_value() == "private"
    return STORED


async def stored_user() -> StoredUser:
    return STORED


@app.workflow
async def enrol(flow: fdn.Flow) -> User:
    assert (await flow.step(stored_user)).token.get_secret_value() == "private"
    return STORED


@app.actor("profile")
class Profile(Repository[User]):
    async def get(self) -> User:
        return STORED

    async def loose(self):
        return User(name="Ada", token="private")


@app.subscribe("typed.user")
async def on_user(user: User) -> None:
    pass


def wait_for_success(run):
    """Wait for a task whose result is a `StoredUser` under the annotation `User`, which a program cannot read."""
    with pytest.raises(fdn.BadRequest, match="cannot be read: a StoredUser would arrive as its base"):
        run.result(timeout=60)


def node_with_gateway(folder, app=app):
    parts = {"gateway": {"listen": "127.0.0.1:0"}}
    return fdn.sync.Node(app, bind="tcp://127.0.0.1:0", data_dir=str(folder), parts=parts)


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    with node_with_gateway(tmp_path_factory.mktemp("data")) as node:
        yield Gateway(node)


@pytest.mark.slow
@pytest.mark.parametrize(
    "path", ["calls/user", "calls/accounts.first", *(f"actors/profile/a/{it}" for it in ("get", "loose", "first"))]
)
def test_a_result_is_filtered(gateway, path):
    assert gateway.ask(f"POST /v1/{path}") == (200, SHOWN)


@pytest.mark.slow
def test_a_generic_model_gets_the_type_argument_of_its_service(gateway):
    assert gateway.ask("POST /v1/calls/accounts.page") == (200, {"rows": [SHOWN]})


@pytest.mark.slow
def test_no_other_route_to_a_handler_skips_the_filter(gateway):
    with gateway.open("POST /v1/calls/user/items") as response:
        assert list(events(response)) == [("item", SHOWN), ("end", None)]
    assert gateway.ask("POST /v1/calls/profile.get", {"key": "a"}) == (200, SHOWN)
    assert gateway.ask("POST /v1/calls/profile.loose", {"key": "a", "hop": 1})[0] == 400


@pytest.mark.slow
def test_a_result_that_cannot_be_shown_gives_an_error_without_secrets(gateway):
    assert gateway.ask("POST /v1/calls/accounts.wrong")[0] == 500
    assert "db://me:[redacted]@host" in gateway.ask("POST /v1/calls/accounts.unsendable")[1]["message"]
    with pytest.raises(fdn.Error, match=r"db://me:\[redacted\]@host"):
        gateway.node.submit(count, True).result(timeout=60)


@pytest.mark.slow
@pytest.mark.parametrize("body", [[{"name": "Ada", "token": "private"}], {"user": {"name": "Ada", "token": "private"}}])
def test_a_secret_from_json_is_stored_with_its_mark(gateway, body):
    run = gateway.node.tasks.run("copy", gateway.ask("POST /v1/tasks/copy", body)[1]["id"])
    wait_for_success(run)
    assert [*run.info().args, *run.info().kwargs.values()] == [SHOWN]


@pytest.mark.slow
@pytest.mark.parametrize("padding", [0, 1_000_000])
def test_a_secret_needs_no_annotation(gateway, padding):
    assert gateway.ask("POST /v1/calls/loose", padding) == (200, {"user": SHOWN, "padding": "x" * padding})


@pytest.mark.slow
def test_the_items_of_a_stream_are_filtered(gateway):
    with gateway.open("POST /v1/calls/users/items") as response:
        assert list(events(response)) == [("item", [SHOWN]), ("end", None)]


@pytest.mark.slow
def test_the_arguments_and_results_of_tasks_and_workflows_are_filtered(gateway):
    task = gateway.node.submit(copy, SENT, other=User(name="Ada", token="private"))
    workflow = gateway.node.submit(enrol)
    for run in (task, workflow):
        wait_for_success(run)
        assert run.info().result["token"] == MASK
        with gateway.open(f"GET /v1/tasks/{run.name}/{run.id}/events") as response:
            assert dict(events(response))["end"]["result"] == SHOWN
    shown = gateway.ask(f"GET /v1/tasks/copy/{task.id}")[1]
    assert (shown["args"], shown["kwargs"], shown["result"]) == ([SHOWN], {"other": SHOWN}, SHOWN)
    assert [it.result["token"] for it in workflow.steps()] == [MASK]


@pytest.mark.slow
def test_an_event_is_masked_by_its_mark_or_by_a_subscribers_class(gateway):
    with gateway.open("GET /v1/events/*.user") as response:
        assert next(stream := events(response)) == ("ready", None)
        gateway.node.publish("untyped.user", User(name="Ada", token="private"))
        assert next(stream)[1]["payload"] == SHOWN
        gateway.node.publish("typed.user", {"name": "Ada", "token": "private", "age": 36})
        assert next(stream)[1]["payload"] == SHOWN | {"age": 36}
        gateway.ask("POST /v1/events/untyped.user", "plain")
        assert next(stream)[1]["payload"] == "plain"


@pytest.mark.slow
def test_a_name_is_refused_while_its_member_tells_no_signature(tmp_path, monkeypatch):
    monkeypatch.setattr(schema_part, "describe_apps", lambda *_: 1 / 0)
    with node_with_gateway(tmp_path) as node:
        task = node.submit(copy, SENT)
        wait_for_success(task)
        for line in ("POST /v1/calls/user", "POST /v1/actors/profile/a/get", f"GET /v1/tasks/copy/{task.id}"):
            assert Gateway(node).ask(line)[0] == 503


@pytest.mark.slow
def test_a_stored_task_shows_no_fields_while_no_node_declares_it(tmp_path):
    with node_with_gateway(tmp_path) as node:
        wait_for_success(node.submit(copy, SENT, id="a"))
        node.submit(count, False, id="a").result(timeout=60)
        node.submit(copy, SENT, id="later", after=900)
    with node_with_gateway(tmp_path, fdn.App("idle")) as node:
        gateway = Gateway(node)
        status, refusal = gateway.ask("GET /v1/tasks/copy/a")
        assert (status, "lacks the signature" in refusal["message"]) == (503, True)
        assert gateway.ask("GET /v1/tasks/count/a")[1]["result"] == 1
        later = gateway.ask("GET /v1/tasks/copy/later")[1]
        assert (later["state"], later["args"]) == ("scheduled", [None])


class Point(msgspec.Struct, array_like=True):
    x: int


@dataclasses.dataclass
class Team:
    lead: User
    members: dict[str, tuple[User, ...]]


@dataclasses.dataclass
class Guest:
    nickname: str


@dataclasses.dataclass
class Party:
    guests: Iterable[Team | Guest]
    after: "Party | None"


class Cat(pydantic.BaseModel, extra="forbid"):
    lives: int


class Dog(pydantic.BaseModel, extra="forbid"):
    tricks: int


class Open(pydantic.BaseModel, extra="allow"):
    kind: Literal["open"]


class Secrets(pydantic.BaseModel):
    raw: pydantic.SecretBytes
    pin: pydantic.Secret[int]
    user: pydantic.Secret[User] | None
    words: list[pydantic.SecretStr]


PLAIN = {"name": "Ada", "token": "private", "password_hash": "private"}


@pytest.mark.parametrize(
    ("kind", "value", "shown"),
    [
        (User | None, None, None),
        (Team, {"lead": PLAIN, "members": {"a": [PLAIN]}, "budget": 1}, {"lead": SHOWN, "members": {"a": [SHOWN]}}),
        (list[User], [PLAIN] * 100, [SHOWN] * 100),
        (Iterable[User], [PLAIN], [SHOWN]),
        (Mapping[str, tuple[Iterable[User], int]] | None, {"a": [[PLAIN], 1]}, {"a": [[SHOWN], 1]}),
        (list[Team | Guest], [{"nickname": "A", "budget": 1}], [{"nickname": "A"}]),
        (
            Party,
            {"guests": [{"nickname": "A", "age": 1}], "after": {"guests": [], "after": None, "budget": 1}},
            {"guests": [{"nickname": "A"}], "after": {"guests": [], "after": None}},
        ),
        (None, PLAIN, None),
        (dict[str, str], {"a": [1], "b": 2}, {"a": [1], "b": 2}),
        (Point, [1, "private"], [1]),
        (Cat | Dog, {"tricks": 1, "owner": "private"}, {"tricks": 1}),
        (Open, {"kind": "open", "more": 1}, {"kind": "open", "more": 1}),
        (dict[str, Any], PLAIN, PLAIN),
        (pydantic.RootModel[pydantic.SecretStr], "private", MASK),
        (
            Secrets,
            {"raw": b"private", "pin": 1234, "user": PLAIN, "words": ["private"]},
            {"raw": MASK, "pin": MASK, "user": MASK, "words": [MASK]},
        ),
    ],
)
def test_a_value_without_marks_is_filtered_by_its_schema(kind, value, shown):
    schema = (describer := TypeDescriber()).describe(kind, is_result=True)
    assert ResultFilter(describer.definitions).shown(value, schema) == shown


@pytest.mark.parametrize(
    ("kind", "value"),
    [(User, [PLAIN]), (User, ["Ada", "private"]), (list[User], PLAIN), (list[str], [PLAIN]), (Team, {"lead": [PLAIN]})],
)
def test_a_value_of_another_shape_is_refused(kind, value):
    schema = (describer := TypeDescriber()).describe(kind, is_result=True)
    with pytest.raises(fdn.Error, match="declares another type"):
        ResultFilter(describer.definitions).shown(value, schema)


def test_each_text_within_a_secret_is_marked():
    class Vault(pydantic.BaseModel):
        keys: pydantic.Secret[dict[str, list[str]]]
        user: pydantic.Secret[User]

    fields = {"keys": {"a": ["private"]}, "user": {"name": "Ada", "token": None}}
    assert msgspec.msgpack.decode(packed := encode_inline(Vault(**fields))) == fields
    assert decode_masked(packed) == {"keys": {"a": [MASK]}, "user": {"name": MASK, "token": None}}


@pytest.mark.parametrize("length", [0, 31, 32, 255, 256, 65_535])
def test_a_mark_changes_neither_the_value_nor_its_digest(length):
    fields = {"raw": b"r" * length, "pin": 1, "user": None, "words": ["w" * length]}
    packed = encode_inline(Secrets(**fields))
    assert (msgspec.msgpack.decode(packed), without_marks(packed)) == (fields, msgspec.msgpack.encode(fields))
    assert decode_masked(packed) == fields | {"raw": MASK.encode(), "words": [MASK]}


def test_other_marks_and_their_look_alikes_are_no_secrets():
    arguments = [[msgspec.Raw(with_json_mark(b"\xa1a")), User(name="Ada"), b"\xdb\x00\x00\x00\x01a"], {}]
    assert masked(packed := encode_inline(arguments), 2) == packed
    with pytest.raises(fdn.BadRequest):
        decode_masked(b"\x92\xdb\x00\x00\x00\x01a")
