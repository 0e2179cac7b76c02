"""The handlers of the gateway's routes: each runs one operation in the cluster for an HTTP requester.

The operations run through the gateway's node, which has more permissions than the requester. Every handler therefore
first checks the permissions of the requester's key, and checks again after a long wait.
"""

import asyncio
import dataclasses
import hashlib
import logging
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec

from fdn.errors import BadRequest, Denied, Error, Unreachable, from_wire
from fdn.events.queue import Gap
from fdn.forwarding.client_workers import WorkerGone
from fdn.handlers.services import valid_name
from fdn.keys.request_permissions import is_audited
from fdn.messages.json_forms.json_schema import Schema
from fdn.messages.payloads import decode_masked
from fdn.messages.subject_matching import valid_pattern, valid_subject
from fdn.parts import DURABLE_PREFIX, TASK_PREFIX
from fdn.scopes.context import current_scope
from fdn.services.gateway.bodies import from_json, input_of, read_json, write_json
from fdn.services.gateway.openapi import openapi_of
from fdn.services.gateway.requests import ForwardReport, ReportKind
from fdn.services.gateway.result_filter import ResultFilter, SecretMarker
from fdn.services.gateway.routes import KEY_CHARACTERS_MAX, RunFailure
from fdn.services.gateway.workers import LeasedRun, PollingWorkers, node_of_run, unknown_run
from fdn.services.schema.requests import DescribeCluster
from fdn.services.schema.signature_document import merge
from fdn.services.tasks.face.definition import valid_task_name
from fdn.services.tasks.face.submission import new_task_id, valid_task_id
from fdn.services.tasks.full_result import get_task_with_result
from fdn.services.tasks.requests import (
    CancelTasks,
    CountTasks,
    GetTask,
    NewTask,
    SignalWorkflow,
    SubmitTasks,
    TaskInfo,
    TaskProgress,
)
from fdn.services.tasks.value_encoding import pack_arguments, pack_value
from fdn.system_requests.typed import Request
from fdn.transports.wire.handshake import Role
from fdn.values.argument_notes import or_omitted
from fdn.values.json_numbers import refuse_rounded
from fdn.values.unset_marks import TEXT_MARK, has_json_mark, with_json_mark
from fdn.values.wildcards import includes

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("Events", "GatewayOperations", "GatewayRequest")

Events = AsyncGenerator[tuple[str, Any]]  # the type and the data of each server-sent event
_log = logging.getLogger(__name__)
_R = TypeVar("_R", bound=Request[Any])
_B = TypeVar("_B")
_SLOTS: Final = 1024  # the default for a worker's `slots`; its polls limit its runs anyway
_TEXT_MAX: Final = 8192  # characters of a reported error
_PROGRESS_S: Final = 0.5
_SCHEMA_RETRY_S: Final = 10.0
_EVENTS: Final = ("publications", "events")  # the sections whose names are patterns, by precedence
# The sections whose names are targets of calls. A route reaches each such target, whichever section has it.
_CALLED: Final = ("services", "streams", "actors")


@dataclasses.dataclass
class GatewayRequest:
    """One parsed HTTP request.

    Attributes:
        requester: The name of the token's key, or empty without tokens.
        identify: Looks the token up again in the current tokens file. It returns the key's name, or raises.
        written: The body as it has arrived.
        rules: The permissions, as action and subject, that the request has needed. A stream ends when one is revoked.
    """

    requester: str
    path: dict[str, str]
    query: Any
    body: Any
    idempotency_key: str
    identify: Callable[[], str]
    written: bytes = b""
    rules: list[tuple[str, str]] = dataclasses.field(default_factory=list)

    @property
    def peer(self) -> str:
        """The requester's name in the permission rules and the audit log."""
        return f"{self.requester}-http"


class GatewayOperations:
    """The route handlers, which the server finds by `GatewayRoute.name`.

    A handler returns a value, or yields server-sent events.
    """

    def __init__(self, kernel: "Kernel", *, has_tokens: bool) -> None:
        self._kernel = kernel
        self._node: Any = kernel.node  # a `Node`, which is a layer above
        self._has_tokens = has_tokens
        self.workers = PollingWorkers(kernel)
        # the cluster's signatures by section, such as "services"; empty until `_schema` fetches them
        self._document = merge(())
        self._results = self._events = ResultFilter({})
        self._marker = SecretMarker({})
        self._undescribed: set[str] = set()  # the names of the members whose signatures are missing
        # the node and generation of each member whose signatures were requested
        self._described: set[tuple[str, int]] = set()
        # the loop time at which missing signatures are fetched again; None if none is missing
        self._retry_at: float | None = None
        self._fetch_lock = asyncio.Lock()

    def check(self, incoming: GatewayRequest, *rules: tuple[str, str]) -> None:
        """Add `rules` to the request's rules, and raise `Denied` unless its key has all of those permissions."""
        incoming.rules += [it for it in rules if it not in incoming.rules]
        if (access := self._kernel.access) is not None:
            # the key is revoked, or has expired
            if why := access.keyring.identity_refusal(None, incoming.peer, Role.CLIENT):
                access.on_token_refused(incoming.peer, why)
                raise Denied(f"the token is refused: {why}", hint="`fdn keys ls` lists the keys")
            for rule in incoming.rules:
                if denied := access.permissions.denial(incoming.peer, *rule):
                    raise denied

    async def describe(self, incoming: GatewayRequest) -> Schema:
        self.check(incoming)
        document = await self._schema()
        allows = self._kernel.allows

        def may(section: str, name: str) -> bool:
            act = "publish" if section in _EVENTS else "call"
            return allows is None or allows(incoming.peer, act, f"fdn.task.{name}" if section == "tasks" else name)

        return openapi_of(document, self._kernel.settings.cluster, may, has_tokens=self._has_tokens)

    async def call(self, incoming: GatewayRequest) -> Any:
        target = self._target(incoming)
        name = target.partition("@")[0]
        payload = await self._payload("services", name, incoming.body)
        try:
            reply = await self._node.call(
                target, or_omitted(payload), timeout=incoming.query.timeout_s, returns=msgspec.Raw
            )
        except BadRequest as error:
            if name in self._document["streams"] and name not in self._document["services"]:
                raise BadRequest(error.message, hint=f"read its stream with POST /v1/calls/{name}/items") from None
            raise
        return await self._result("services", name, reply)

    async def stream(self, incoming: GatewayRequest) -> Events:
        target = self._target(incoming)
        payload = await self._payload("streams", name := target.partition("@")[0], incoming.body)
        async with self._node.stream(
            target, or_omitted(payload), timeout=incoming.query.timeout_s, returns=msgspec.Raw
        ) as items:
            async for item in items:
                yield "item", await self._result("streams", name, item)
        yield "end", None

    async def submit(self, incoming: GatewayRequest) -> dict[str, str]:
        name = incoming.path["name"]
        task = NewTask(incoming.idempotency_key, **msgspec.structs.asdict(incoming.query))
        task.submitter = incoming.requester if task.id else ""
        task.at = incoming.query.at.timestamp() if incoming.query.at else 0.0
        # "true" and "false" become flags, and any other text is passed on as it is
        task.unique = {"true": True, "false": False}.get(incoming.query.unique, task.unique)
        request = self._authorize(incoming, SubmitTasks(name, [task]))
        args, kwargs = await self._arguments("tasks", name, incoming.body)
        task.packed = pack_arguments(name, *self._map_arguments(name, args, kwargs, self._marker.shown))
        if (scope := current_scope()) is not None:
            task.trace = scope.trace_id + scope.span_id
        [task_id] = await self._kernel.parts.respond("tasks", request)
        return {"id": task_id, "name": name}

    async def get(self, incoming: GatewayRequest) -> TaskInfo:
        return await self._task(incoming, incoming.query.wait_s)

    async def _task(self, incoming: GatewayRequest, wait_s: float) -> TaskInfo:
        """Read a task after waiting up to `wait_s` for its end, and return it in a form that JSON can hold."""
        request = self._authorize(incoming, GetTask(incoming.path["id"], incoming.path["name"], wait_s))
        info = await get_task_with_result(await self._kernel.load("tasks"), request)
        incoming.requester = incoming.identify()
        self.check(incoming)  # the token or the rules may have changed during the wait
        await self._require_signature("tasks", info.name, [info.node])
        is_withheld = await self._lacks_signature_of_task(info.name)
        result = await self._result("tasks", info.name, info.result) if info.state == "succeeded" else None
        # A marked outermost value may be the secret of a `RootModel`.
        if is_withheld and result is not None and (type(result) in (dict, list) or TEXT_MARK.match(info.result)):
            message = f"the gateway lacks the signature of task {info.name}, which says what it may show of the result"
            raise Unreachable(message, hint="start a node that runs the task, or read the result with a client")
        show = (lambda *_: None) if is_withheld else self._shown_argument
        args, kwargs = self._map_arguments(info.name, info.args, info.kwargs, show)
        return msgspec.structs.replace(info, result=result, args=args, kwargs=kwargs, traceback="")

    async def _lacks_signature_of_task(self, name: str) -> bool:
        """Return whether an app has declared a task, and none of its nodes has told this gateway the signature."""
        if name in self._document["tasks"]:
            return False
        counts = await self._kernel.parts.respond("tasks", CountTasks(name))
        # The stored options of a client's or an HTTP worker have no `takes`, and such a worker declares no fields.
        return any(it.takes is not None for it in counts) and name not in (await self._schema())["tasks"]

    def _map_arguments(
        self, name: str, args: list[Any], kwargs: dict[str, Any], convert: Callable[[Any, Any], Any]
    ) -> tuple[list[Any], dict[str, Any]]:
        """Apply `convert` to each argument of a task and its parameter's schema."""
        signature = self._document["tasks"].get(name, {})
        schemas = signature.get("input", {}).get("properties", {})
        by_position = dict(enumerate(map(schemas.get, signature.get("parameters", ()))))
        args = [convert(it, by_position.get(at)) for at, it in enumerate(args)]
        return args, {key: convert(it, schemas.get(key)) for key, it in kwargs.items()}

    def _shown_argument(self, argument: Any, schema: Any) -> Any:
        """Filter a task's argument. Return None if it cannot be shown, so that the state and result stay readable."""
        try:
            write_json(shown := self._results.shown(argument, schema))
        except Error:
            return None
        return shown

    async def cancel(self, incoming: GatewayRequest) -> dict[str, bool]:
        request = self._authorize(incoming, CancelTasks(incoming.path["name"], [valid_task_id(incoming.path["id"])]))
        return {"cancelled": bool(await self._kernel.parts.respond("tasks", request))}

    async def follow(self, incoming: GatewayRequest) -> Events:
        last_update = None
        # the first read returns at once, and each later one waits briefly for the task's end
        while not (info := await self._task(incoming, _PROGRESS_S if last_update else 0.0)).is_finished:
            if (update := {"state": info.state, "attempts": info.attempts, "progress": info.progress}) != last_update:
                yield "progress", (last_update := update)
        yield "end", info

    async def signal(self, incoming: GatewayRequest) -> dict[str, str]:
        path = incoming.path
        signal_id = self._own_id(incoming) or new_task_id()
        packed = pack_value("the signal", self._marked(incoming.body, f"the signal {path['signal']}"))
        request = SignalWorkflow(path["name"], path["id"], path["signal"], signal_id, packed)
        await self._kernel.parts.respond(
            # The round trip through the payload validates the request's fields.
            "tasks",
            self._authorize(incoming, SignalWorkflow.from_payload(request.to_payload())),
        )
        return {"id": incoming.idempotency_key or signal_id}

    async def actor(self, incoming: GatewayRequest) -> Any:
        name, method = incoming.path["name"], incoming.path["method"]
        if not method.isidentifier() or method.startswith("_"):
            raise BadRequest(f"{method!r:.100} is not a public method")
        self.check(incoming, ("call", target := valid_name(f"{name}.{method}")))
        await self._require_signature("actors", target, self._nodes_of(target))
        args, kwargs = await self._arguments("actors", target, incoming.body)
        actor = self._node.actor(
            name, incoming.path["key"], timeout=incoming.query.timeout_s, id=self._own_id(incoming)
        )
        return await self._result("actors", target, await actor._encoded_result(method, args, kwargs))

    async def publish(self, incoming: GatewayRequest) -> dict[str, bool]:
        subject = valid_subject(incoming.path["name"])
        self.check(incoming, ("publish", subject))
        section, pattern = next(_patterns_of(await self._schema(), subject), ("events", ""))
        options = {"key": incoming.query.key, "id": self._own_id(incoming) or None, "durable": incoming.query.durable}
        # One signature does not speak for every subscriber, so an event always gets the mark.
        payload = await self._convert_body(section, pattern, incoming.body)
        published = await self._node.publish(
            subject, or_omitted(self._marked(payload, f"the event {subject}")), **options
        )
        return {"duplicate": getattr(published, "duplicate", False)}

    async def subscribe(self, incoming: GatewayRequest) -> Events:
        self.check(incoming, ("subscribe", pattern := valid_pattern(incoming.path["name"])))
        async with await self._node.subscribe(pattern, payload=msgspec.Raw, policy="drop_oldest") as events:
            yield "ready", None
            async for event in events:
                if isinstance(event, Gap):
                    yield "gap", {"missed": event.count}
                else:
                    yield await self._message(event.subject, event.payload)

    async def _message(self, subject: str, packed: Any) -> tuple[str, Any]:
        """Return the server-sent event for a published event, with each secret masked."""
        try:
            payload = decode_masked(packed)
        except BadRequest:
            return "gap", {"missed": 1}
        for section, pattern in _patterns_of(document := await self._schema(), subject):
            payload = self._events.shown(payload, document[section][pattern]["input"])
        return "message", {"subject": subject, "payload": payload}

    async def fetch_task(self, incoming: GatewayRequest) -> dict[str, Any] | None:
        name = TASK_PREFIX + valid_task_name(incoming.path["name"])
        self.check(incoming, ("serve", name))
        options = {"slots": _SLOTS, **_body_as(incoming, dict[str, Any])}
        if options.get("packed"):
            raise BadRequest("an HTTP worker has no option 'packed'")
        return await self._fetch(incoming, name, options)

    async def fetch_event(self, incoming: GatewayRequest) -> dict[str, Any] | None:
        options = _body_as(incoming, dict[str, Any])
        if not isinstance(pattern := options.get("pattern"), str):
            raise BadRequest("the body has no pattern", hint='send one, such as {"pattern": "orders.>"}')
        self.check(incoming, ("subscribe", valid_pattern(pattern)))
        return await self._fetch(incoming, DURABLE_PREFIX + incoming.path["group"], options)

    async def _fetch(self, incoming: GatewayRequest, name: str, options: dict[str, Any]) -> dict[str, Any] | None:
        """Long-poll for a run of `name`, and return the leased run's body, or None if no run came in time."""
        worker = self.workers.worker(name, incoming.peer, options)
        if (leased := await worker.poll(incoming.query.wait_s, incoming.query.lease_s)) is None:
            return None
        try:
            incoming.requester = incoming.identify()
            self.check(incoming)  # the token or the rules may have changed during the wait
        except Exception:
            # give the run back as never begun, so that it counts as no crash
            leased.end(WorkerGone(f"worker {incoming.peer} is refused", is_crash=False, is_begun=False))
            raise
        return {"run": leased.id, "lease_s": leased.lease_s, **leased.body}

    async def renew(self, incoming: GatewayRequest) -> dict[str, bool]:
        return {"cancelled": await self._report("lease", incoming)}

    async def succeed(self, incoming: GatewayRequest) -> dict[str, bool]:
        return {"cancelled": await self._report("result", incoming)}

    async def fail(self, incoming: GatewayRequest) -> dict[str, bool]:
        return {"cancelled": await self._report("error", incoming)}

    async def take_forwarded(self, report: ForwardReport) -> bool:
        """Apply a report whose token another gateway has checked. Return whether the run was cancelled."""
        incoming = GatewayRequest(
            requester=report.requester,
            path={"run": report.run},
            query=None,
            body=read_json(report.body, self._kernel.settings.section("gateway").nesting_max),
            idempotency_key="",
            identify=lambda: report.requester,
        )
        return await self._apply(report.kind, incoming)

    async def _report(self, kind: ReportKind, incoming: GatewayRequest) -> bool:
        """Apply a worker's report at the gateway that gave the run. Return whether the run was cancelled."""
        run = incoming.path["run"]
        if (node := node_of_run(run)) in ("", self._kernel.identity.node):
            return await self._apply(kind, incoming)
        self.check(incoming)
        report = ForwardReport(run=run, kind=kind, requester=incoming.requester, body=incoming.written)
        part = await self._kernel.load("gateway")
        replies = await part.ask_all(report, members=lambda it: it.node == node)
        for name, why in replies.missing.items():
            if why.reason not in ("dead", "left"):
                raise Unreachable(f"the run's gateway {name} has not taken the report: {why.detail}", hint="try again")
        if not replies.answers:
            raise unknown_run(run)
        [outcome] = map(report.read_reply, replies.answers.values())
        if outcome.error is not None:
            raise from_wire(outcome.error)
        return outcome.is_cancelled

    async def _apply(self, kind: ReportKind, incoming: GatewayRequest) -> bool:
        if kind == "result":
            await self._schema()
        leased = self._leased(incoming)
        {"lease": self._renew, "result": self._succeed, "error": self._fail}[kind](leased, incoming)
        return leased.is_cancelled

    def _renew(self, leased: LeasedRun, incoming: GatewayRequest) -> None:
        if incoming.body:
            progress = msgspec.Raw(pack_value("the progress", _body_as(incoming, TaskProgress)))
            if leased.run.on_progress is not None and not leased.is_cancelled:
                leased.run.on_progress(progress)
        leased.renew()

    def _succeed(self, leased: LeasedRun, incoming: GatewayRequest) -> None:
        name = leased.worker.name.removeprefix(TASK_PREFIX)
        if schema := self._document["tasks"].get(name, {}).get("result"):
            result = self._marker.shown(from_json(incoming.body, schema, self._document["$defs"]), schema)
        else:
            result = self._marked(incoming.body, f"the result of {name}")
        leased.end(pack_value("the result", result))

    def _fail(self, leased: LeasedRun, incoming: GatewayRequest) -> None:
        failure = _body_as(incoming, RunFailure)
        details = {"type": "Error", "no_retry": failure.no_retry, "retry_after_s": failure.retry_after_s}
        texts = {"message": failure.message[:_TEXT_MAX], "traceback": failure.traceback[-_TEXT_MAX:]}
        leased.end(from_wire({"code": "remote", **texts, "details": details}))

    def _leased(self, incoming: GatewayRequest) -> LeasedRun:
        """Return the requester's leased run that the path names, if the key is still allowed to work on it."""
        leased = self.workers.find(incoming.path["run"], incoming.peer)
        # `rule` is the permission that the worker needs, if it has one
        self.check(incoming, *filter(None, [leased.worker.rule]))
        return leased

    def _own_id(self, incoming: GatewayRequest) -> str:
        """Return the id of a signal, an actor's call or an event, which the equal key of another token does not give.

        During an upgrade the id is the key, because a repeated request may reach a gateway of the earlier release.
        """
        key = incoming.idempotency_key
        if not (key and incoming.requester and self._kernel.identity.may_write("ids_of_tokens")):
            return key
        own = f"{incoming.requester}:{key}"
        return own if len(own) <= KEY_CHARACTERS_MAX else hashlib.sha256(own.encode()).hexdigest()

    def _target(self, incoming: GatewayRequest) -> str:
        """Return the call target that the path names, after checking the permission to call it.

        fdn's internal service names are rejected, because they would run with the node's permissions.
        """
        self.check(incoming, ("call", valid_name(incoming.path["name"].partition("@")[0])))
        return incoming.path["name"]

    def _authorize(self, incoming: GatewayRequest, request: _R) -> _R:
        """Check the permission that a task request needs, audit the request if required, and return it."""
        act, subject = request.PERMISSION
        self.check(incoming, (act, subject.format(name=valid_task_name(incoming.path["name"]))))
        if self._kernel.audit is not None and is_audited(request.NAME):
            self._kernel.audit(
                # the last rule is the one that was just checked
                "request allowed",
                incoming.peer,
                f"{request.NAME}: {' '.join(incoming.rules[-1])}",
                always=True,
            )
        return request

    async def _payload(self, section: str, name: str, body: Any) -> Any:
        """Return the payload of a call. A method without parameters takes an empty object or array as no payload."""
        await self._require_signature(section, name, self._nodes_of(name))
        if (signature := self._document[section].get(name)) is None:
            # With `hop`, an actor wraps its encoded result, which the filter could not read.
            if name in self._document["actors"] and isinstance(body, dict) and body.get("hop"):
                raise BadRequest("the gateway takes no 'hop' in the call of an actor", hint="leave it out")
            return self._marked(body, f"the call of {name}")
        is_empty = signature.get("parameters") == [] and body in ({}, [])
        return None if is_empty else await self._convert_body(section, name, body)

    async def _arguments(self, section: str, name: str, body: Any) -> tuple[list[Any], dict[str, Any]]:
        """Return the positional and keyword arguments of a task or an actor's method."""
        args, kwargs = _split_arguments(await self._convert_body(section, name, body))
        if self._document[section].get(name, {}).get("input"):
            return args, kwargs
        place = f"an argument of {name}"
        return [self._marked(it, place) for it in args], {key: self._marked(it, place) for key, it in kwargs.items()}

    def _marked(self, value: Any, place: str) -> Any:
        """Mark a value as coming from JSON, so that a typed receiver converts it. No mark keeps a number's digits."""
        refuse_rounded(value)
        if type(value) not in (dict, list, str):
            return value
        # Interceptors see the value of an encoded payload only if it has the mark, which a very long one cannot show.
        return msgspec.Raw(packed) if has_json_mark(packed := with_json_mark(pack_value(place, value))) else value

    async def _convert_body(self, section: str, name: str, body: Any) -> Any:
        """Convert a request's body to message form, by the signature of `name`."""
        document = await self._schema()
        return from_json(body, input_of(document[section].get(name, {}), body), document["$defs"])

    async def _result(self, section: str, name: str, packed: Any) -> Any:
        """Decode a result, and reduce it to its declared fields, with each secret masked."""
        # The result may come from a member that has started during the request.
        signature = await self._signature(section, name)
        return self._results.shown(decode_masked(packed), signature.get("result"))

    async def _signature(self, section: str, name: str) -> Schema:
        """Return the signature of the handler that answers a request for `name`, or an empty one."""
        document = await self._schema()
        sections = (section, *_CALLED) if section in _CALLED else (section,)
        return next((document[it][name] for it in sections if name in document[it]), {})

    async def _require_signature(self, section: str, name: str, nodes: Iterable[str]) -> None:
        """Raise `Unreachable` if the signature of `name` is unknown, because one of its `nodes` has not told it.

        The gateway could not tell which fields of the result it may show.
        """
        if await self._signature(section, name) or self._retry_at is None:
            return
        # A member that has started during a retry has not been asked yet.
        unasked = {self._kernel.view().members[node].name for node, _ in self._members() - self._described}
        if silent := (self._undescribed | unasked).intersection(nodes):
            raise Unreachable(f"the gateway lacks the signatures of node {min(silent)}", hint="try again")

    def _nodes_of(self, target: str) -> Iterator[str]:
        """Yield the names of the nodes that offer a target, which is a service or a service's method."""
        for service in (target, target.rpartition(".")[0] or target):
            yield from (it.node_name for it in self._node.registry.instances(service))

    async def _schema(self) -> Schema:
        """Return the cluster's signatures, and fetch them first if a member has started since the last fetch.

        If some signatures are missing, the fetch is retried periodically. A retry delays only the request that runs it.
        """
        if self._is_stale() and not (self._retry_at is not None and self._fetch_lock.locked()):
            async with self._fetch_lock:
                if self._is_stale():
                    await self._fetch_signatures()
        return self._document

    def _members(self) -> set[tuple[str, int]]:
        return {(it.node, it.generation) for it in self._kernel.view().members.values() if it.status == "alive"}

    def _is_stale(self) -> bool:
        is_due = self._retry_at is not None and self._retry_at <= self._kernel.loop.time()
        return is_due or not self._members() <= self._described

    async def _fetch_signatures(self) -> None:
        members = self._members()
        try:
            found = await self._kernel.parts.respond("schema", DescribeCluster())
        except Error as error:
            missing = str(error)
            self._undescribed = {it.name for it in self._kernel.view().members.values()}
        else:
            missing = ", ".join(f"{name} ({why})" for name, why in found.missing.items())
            # The old signatures stay, because a task can be stored while none of its nodes runs.
            self._document = merge([found.document, self._document])
            self._undescribed = set(found.missing)
            self._results = ResultFilter(self._document["$defs"])
            self._marker = SecretMarker(self._document["$defs"])
            # A subscriber's class does not say which fields the publisher means to show.
            self._events = ResultFilter(self._document["$defs"], keeps_undeclared=True)
        if missing and self._retry_at is None:
            _log.warning("the gateway lacks signatures, and refuses the names that need them: %s", missing)
        self._described = members
        self._retry_at = self._kernel.loop.time() + _SCHEMA_RETRY_S if missing else None


def _patterns_of(document: Schema, subject: str) -> Iterator[tuple[str, str]]:
    """Yield the section and the pattern of each signature that describes a subject's events."""
    return ((section, it) for section in _EVENTS for it in document[section] if includes(it, subject))


def _body_as(incoming: GatewayRequest, kind: type[_B]) -> _B:
    try:
        return msgspec.msgpack.decode(pack_value("the body", {} if incoming.body is None else incoming.body), type=kind)
    except ValueError as error:
        raise BadRequest(f"the body does not fit: {error}") from None


def _split_arguments(body: Any) -> tuple[list[Any], dict[str, Any]]:
    if isinstance(body, list):
        return body, {}
    if isinstance(body, dict) or body is None:
        return [], body or {}
    raise BadRequest("the body is not an object or an array", hint='send the arguments by name, such as {"count": 2}')
