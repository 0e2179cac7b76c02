"""One seed of `sim values`: its type, its handlers, and the round trips of its values across each border.

A border is an interface at which values are encoded or validated, such as HTTP, TypeScript or storage.
"""

import contextlib
import dataclasses
import decimal
import http.client
import io
import random
import sys
import types
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec

import fdn
import fdn.sync
from fdn.cli.root import run
from tools.sim.values import json_oracle as oracle
from tools.sim.values.arrays import draw_array, is_same_array
from tools.sim.values.json_types import TypeDrawer
from tools.sim.values.trips import ValueFault

__all__ = ("Borders", "ValueCase")

_SAMPLES: Final = 3
_MUTATIONS: Final = 8
_HANDLERS: Final = """
received = []

async def echo(value: T) -> T:
    received.append(value)
    return value

async def keep(value: T) -> T:
    received.append(value)
    return value

async def remote() -> T: ...

class Box:
    state: list[T]

    async def put(self, value: T) -> None:
        self.state.append(value)

    async def get(self) -> list[T]:
        return self.state

class Contact(pydantic.BaseModel):
    phone: Annotated[Union[str, None], pydantic.AfterValidator(lower_only)] = None

async def check(value: T, contacts: list[Contact], code: Annotated[str, pydantic.AfterValidator(lower_only)]) -> None:
    received.append([value, contacts, code])

class Account(pydantic.BaseModel):
    token: str = pydantic.Field("", exclude=True)
    card: Annotated[str, pydantic.PlainSerializer(lambda it: "****")] = ""
    salted: Annotated[str, pydantic.AfterValidator(lambda it: it + "!")] = ""

class Vault:
    state: list[tuple[T, Account]]

    async def put(self, value: T, secret: str) -> None:
        self.state.append((value, Account(token=secret, card=secret, salted="a")))

    async def get(self) -> Any:
        received.append(self.state)
        return self.state

async def mirror(arrays: list[numpy.ndarray]) -> list[numpy.ndarray]:
    return arrays

class Shelf:
    state: list[numpy.ndarray]

    async def put(self, arrays: list[numpy.ndarray]) -> None:
        self.state = arrays

    async def rewrite(self) -> list[numpy.ndarray]:
        for array in self.state:
            array[...] = array.copy()
        return self.state
"""
_SECRET: Final = "not to be shown"


@dataclasses.dataclass
class Borders:
    """The connections to one node. `openapi` is its gateway's document."""

    address: str
    client: fdn.sync.Client
    gateway: http.client.HTTPConnection
    openapi: Any = None
    has_relay: bool = False  # whether a Node.js process serves `relay`

    def ask(self, method: str, path: str, body: Any = None) -> tuple[int, Any]:
        """Send an HTTP request to the gateway, and return the response's status and JSON."""
        data = oracle.write(body) if method == "POST" else None
        self.gateway.request(method, path, data, {"Content-Type": "application/json"})
        response = self.gateway.getresponse()
        return response.status, oracle.read(response.read())

    def schema(self, path: str, part: str) -> Any:
        """Return the schema of an operation's `input` or `result`, with the definitions."""
        [operation] = self.openapi["paths"][path].values()
        if part == "input" and "requestBody" not in operation:
            return {"type": "null"}
        found = operation["requestBody"] if part == "input" else operation["responses"]["200"]
        return found["content"]["application/json"]["schema"] | {"components": self.openapi["components"]}


class ValueCase:
    """Draws a type and values from a seed.

    Attributes:
        reached: The number of judgements at each border.
    """

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.faults: list[ValueFault] = []
        self.reached: dict[str, int] = {}
        self.drawer = TypeDrawer(seed)
        self._type = self.drawer.draw_type()
        self.source = f"{self.drawer.source}T = {self._type.annotation}\n"
        self._module: Any = types.ModuleType(f"values_{seed}")
        sys.modules[self._module.__name__] = self._module
        exec(self.source + _HANDLERS, vars(self._module))  # noqa: S102
        self._samples = [self._type.draw() for _ in range(_SAMPLES)]
        self._values = [eval(it.source, vars(self._module)) for it in self._samples]  # noqa: S307
        # Such a model leaves a field out, or writes it in another form, so it cannot be read again.
        self._returns = "one_way" not in self.drawer.used
        self._has_models = any(it in self.source for it in ("pydantic.BaseModel", "pydantic.dataclasses"))
        self._validates = self._returns and self.drawer.adds("validator")
        self._hides = self._returns and self.drawer.adds("hidden_state")
        rng = random.Random(f"arrays {seed}")
        self._arrays = [draw_array(rng) for _ in range(_SAMPLES)] if self.drawer.adds("array", 0.6) else []
        self.path = f"/v1/calls/echo{seed}"

    def declare(self, app: fdn.App) -> bool:
        """Add the handlers. Return False for a union that msgspec cannot tell apart, which the manual excludes."""
        try:
            app.actor(f"box{self.seed}")(self._module.Box)
            app.service(f"echo{self.seed}")(self._module.echo)
            app.task(name=f"keep{self.seed}")(self._module.keep)
            if self._validates:
                app.service(f"check{self.seed}")(self._module.check)
            if self._hides:
                app.actor(f"vault{self.seed}")(self._module.Vault)
            if self._arrays:
                app.service(f"mirror{self.seed}")(self._module.mirror)
                app.task(name=f"store{self.seed}")(self._module.mirror)
                app.actor(f"shelf{self.seed}")(self._module.Shelf)
        except fdn.ConfigError as error:
            try:
                msgspec.msgpack.Decoder(self._module.T)
            except TypeError:
                return False
            self._fault("wrongly_refused", "declaration", error)
            return False
        return True

    def cross(self, borders: Borders) -> None:
        """Send the values through each border, and store them."""
        kind, client = self._module.T, borders.client
        for sample, value in zip(self._samples, self._values, strict=True):
            self._by_http(borders, sample.json, value)
            if self._returns:
                with self._at("python"):
                    self._compare("python", value, client.call(f"echo{self.seed}", value, returns=kind))
            if self._returns and borders.has_relay:
                with self._at("typescript"):
                    self._compare("typescript", value, client.call("relay", value, returns=kind))
                    if not oracle.is_plain(relayed := client.call("relay", value)):
                        self._fault(
                            "changed", "typescript", f"Node.js has got more than the plain form: {relayed!r:.300}"
                        )
        self._by_command(borders, self._samples[0].json, self._values[0])
        if self._returns:
            self._by_http_worker(borders, self._samples[0].json, self._values[0])
        self._break_constraints(borders)
        self._mutate(borders)
        if self._validates:
            self._validate(client)
        if self._arrays:
            self._send_arrays(borders)
        if self._returns:
            with self._at("storage"):
                if self._hides:
                    client.actor(self._module.Vault, "a").put(self._values[0], _SECRET)
                client.submit(f"keep{self.seed}", self._values[0], id="python")
                for path in (f"/v1/actors/box{self.seed}/a/put", f"/v1/tasks/keep{self.seed}"):
                    status, answer = borders.ask("POST", path, {"value": self._samples[1].json})
                    if status >= 300:
                        raise fdn.BadRequest(answer["message"])
                self._task_id = answer["id"]
                client.tasks.run(f"keep{self.seed}", self._task_id).result(timeout=30)

    def reload(self, borders: Borders) -> None:
        """Read what `cross` has stored, from a node that has started again."""
        if self._arrays:
            with self._at("reload"):
                self._compare_arrays("reload", borders.client.tasks.run(f"store{self.seed}", "a").result(timeout=30))
                self._compare_arrays("reload", borders.client.actor(self._module.Shelf, "a").rewrite())
        if not self._returns or any(it.border == "storage" for it in self.faults):
            return
        with self._at("reload"):
            result = borders.client.tasks.run(self._module.keep, "python").result(timeout=30)
            self._compare("reload", self._values[0], result)
            self._compare("reload", self._values[1:2], borders.client.actor(self._module.Box, "a").get())
            if self._hides:
                self._reload_hidden(borders.client)
            _, task = borders.ask("GET", f"/v1/tasks/keep{self.seed}/{self._task_id}")
            if not oracle.is_shown(self._values[1], task.get("result")):
                self._fault("changed", "reload", f"{self._values[1]!r:.300} is shown as {task!r:.600}")
            if why := oracle.validation_error(task, borders.schema(f"/v1/tasks/keep{self.seed}/{{id}}", "result")):
                self._fault("schema_disagrees", "reload", why)

    def use_stub(self, borders: Borders, stub: Callable[..., Any]) -> None:
        """Read a stored result with the stub's types, submit it through the stub, and compare what arrives."""
        if self._returns and not self.faults:
            with self._at("stub", "bad_stub"):
                read = borders.client.tasks.run(stub, "python").result(timeout=30)
                borders.client.submit(stub, read).result(timeout=30)
                self._compare("stub", self._values[0], self._module.received[-1])

    def _send_arrays(self, borders: Borders) -> None:
        """Arrays take no part in the drawn type, because JSON keeps no dtype."""
        client = borders.client
        with self._at("python"):
            self._compare_arrays("python", client.call(f"mirror{self.seed}", self._arrays))
        if borders.has_relay:
            with self._at("typescript"):
                self._compare_arrays("typescript", client.call("relay", self._arrays))
        with self._at("storage"):
            client.actor(self._module.Shelf, "a").put(self._arrays)
            self._compare_arrays("storage", client.submit(f"store{self.seed}", self._arrays, id="a").result(timeout=30))

    def _compare_arrays(self, border: str, arrived: list[Any]) -> None:
        for sent, twin in zip(self._arrays, arrived, strict=True):
            if not is_same_array(sent, twin):
                self._fault("changed", border, f"{sent.dtype!s:.300} in {sent.shape} arrives as {twin!r:.300}")

    def _validate(self, client: fdn.sync.Client) -> None:
        """A validator refuses a parameter's wrong value, and never sees an unset field."""
        sent = [self._values[0], [self._module.Contact(), self._module.Contact(phone="a")]]
        with self._at("python"):
            client.call(f"check{self.seed}", [*sent, "right"])
            self._compare("python", [*sent, "right"], self._module.received[-1])
        with self._at("constraint"), contextlib.suppress(fdn.BadRequest):
            client.call(f"check{self.seed}", [*sent, "WRONG"])
            self._fault("wrongly_accepted", "constraint", "a parameter's validator has not run")

    def _reload_hidden(self, client: fdn.sync.Client) -> None:
        """An actor gets its excluded, masked and converted fields back, and no answer shows them."""
        shown: list[Any] = [client.actors.show(self._module.Vault, "a")]
        try:
            shown.append(client.actor(self._module.Vault, "a").get())
        except fdn.BadRequest as refusal:  # the hooks change fields, so the result may be refused
            shown.append(refusal)
        account = self._module.Account(token=_SECRET, card=_SECRET, salted="a")
        self._compare("reload", [(self._values[0], account)], self._module.received[-1])
        if _SECRET in repr(shown):
            self._fault("changed", "reload", "an answer shows an excluded or masked field")

    def _by_http(self, borders: Borders, sent: Any, value: Any) -> None:
        with self._at("http"):
            if why := oracle.validation_error(oracle.read(oracle.write(sent)), borders.schema(self.path, "input")):
                self._fault("schema_disagrees", "http", f"a right value does not fit: {why}")
            status, answer = borders.ask("POST", self.path, sent)
            if status != 200:
                raise fdn.BadRequest(f"{status} {answer['message']} for {sent!r:.300}")
            self._compare("http", value, self._module.received[-1])
            if self._returns and not oracle.is_shown(value, answer):
                self._fault("changed", "http", f"{value!r:.300} is shown as {answer!r:.300}")
            if why := oracle.validation_error(answer, borders.schema(self.path, "result")):
                self._fault("schema_disagrees", "http", f"the answer does not fit: {why}")

    def _by_http_worker(self, borders: Borders, sent: Any, value: Any) -> None:
        """No member has the task's signature, so the typed caller converts the result."""
        name = f"remote{self.seed}"
        with self._at("http_worker"):
            task = borders.client.submit(fdn.task_stub(name=name)(self._module.remote))
            _, leased = borders.ask("POST", f"/v1/workers/tasks/{name}", {})
            borders.ask("POST", f"/v1/runs/{leased['run']}/result", _with_text_decimals(sent))
            self._compare("http_worker", value, task.result(timeout=30))

    def _by_command(self, borders: Borders, sent: Any, value: Any) -> None:
        """The command line knows no types, so it may refuse bytes and keys. A model takes text as bytes."""
        if self._has_models and "bytes" in self.source:
            return
        words = [
            "request",
            "--join",
            borders.address,
            "--timeout",
            "60s",
            f"echo{self.seed}",
            "--",
            oracle.write(sent).decode(),
        ]
        output = io.TextIOWrapper(io.BytesIO())
        with self._at("command"), contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
            if run(words) == 0:
                self._compare("command", value, self._module.received[-1])

    def _break_constraints(self, borders: Borders) -> None:
        for _ in range(_SAMPLES):
            self.drawer.is_spoiling = True
            sent = self._type.draw().json
            if self.drawer.is_spoiling:
                continue
            with self._at("constraint"):
                status, answer = borders.ask("POST", self.path, sent)
                if status != 400:
                    self._fault("wrongly_accepted", "constraint", f"{status} for {sent!r:.300}")
                if not oracle.validation_error(oracle.read(oracle.write(sent)), borders.schema(self.path, "input")):
                    self._fault("schema_disagrees", "constraint", f"the schema allows {sent!r:.300}, {answer!r:.200}")
        self.drawer.is_spoiling = False

    def _mutate(self, borders: Borders) -> None:
        for _ in range(_MUTATIONS):
            sent = oracle.mutated(_without_alias(self.drawer.rng.choice(self._samples).json), self.drawer.rng)
            with self._at("mutation"):
                why = oracle.validation_error(oracle.read(oracle.write(sent)), borders.schema(self.path, "input"))
                status, answer = borders.ask("POST", self.path, sent)
                # The manual states each limit: integers beyond 64 bits, keys such as 1 and 01, and a lax model.
                is_too_large = "any" in self.drawer.used and oracle.exceeds_64_bits(sent)
                has_twin_keys = status == 400 and "two keys have the same value" in answer["message"]
                if status not in (200, 400) or (status == 400 and not (why or is_too_large or has_twin_keys)):
                    self._fault("schema_disagrees", "mutation", f"{status} {answer['message']} for {sent!r:.300}")
                elif status == 200 and why and not self._has_models:
                    self._fault("schema_disagrees", "mutation", f"the gateway takes {sent!r:.300}, but {why}")

    @contextlib.contextmanager
    def _at(self, border: str, kind: str = "wrongly_refused") -> Iterator[None]:
        self.reached[border] = self.reached.get(border, 0) + 1
        try:
            yield
        except fdn.Error as error:
            self._fault(kind, border, error)

    def _compare(self, border: str, value: Any, arrived: Any) -> None:
        # A receiver without the model sends all its fields back.
        if not oracle.is_same(value, arrived, with_unset=border not in ("typescript", "stub")):
            self._fault("changed", border, f"{value!r:.300} arrives as {arrived!r:.300}")

    def _fault(self, kind: str, border: str, reason: object) -> None:
        self.faults.append(ValueFault(self.seed, kind, border, str(reason)))


def _with_text_decimals(sent: Any) -> Any:
    """Return JSON with each `Decimal` as text, which the manual demands where the gateway has no signature."""
    if isinstance(sent, dict):
        return {key: _with_text_decimals(it) for key, it in sent.items()}
    if isinstance(sent, list):
        return [*map(_with_text_decimals, sent)]
    return str(sent) if isinstance(sent, decimal.Decimal) else sent


def _without_alias(sent: Any) -> Any:
    """Return JSON without a dataclass's aliased field, of whose two keys a schema describes only one."""
    if isinstance(sent, dict):
        return {key: _without_alias(it) for key, it in sent.items() if key != "rawData"}
    return [*map(_without_alias, sent)] if isinstance(sent, list) else sent
