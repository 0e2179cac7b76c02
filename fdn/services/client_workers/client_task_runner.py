"""The node's proxy for client workers: it pulls one name's tasks, and forwards each run to a client as a CALL.

To the partition's leader, the node looks like any other node that runs the task. A worker may be written in any
language. It declares its options in its SUBSCRIBE, from which the node builds a `TaskDefinition` around a placeholder
function.

A *pull* is a runner's open request for tasks, and a *grant* gives it one run. A *slot* is the capacity for one
concurrent run. `packed` is a task's encoded arguments. Attributes that are not set here belong to the base class
`TaskRunner`.
"""

import asyncio
import contextlib
import dataclasses
import difflib
import functools
import inspect
import logging
from collections.abc import Mapping
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from fdn.errors import BadRequest, DeadlineExceeded, Error
from fdn.forwarding.client_workers import RemoteWorker, WorkerGone, WorkerRun
from fdn.messages.payloads import decode, decoder_for
from fdn.scopes.context import Scope
from fdn.services.tasks.arguments import split_arguments
from fdn.services.tasks.context import TaskContext
from fdn.services.tasks.decisions.declarations import Declaration, combine
from fdn.services.tasks.face.definition import TaskDefinition, define_task
from fdn.services.tasks.face.retries import within_limit
from fdn.services.tasks.messages import RunReport, TaskGrant
from fdn.services.tasks.records import HEADER
from fdn.services.tasks.requests import TaskProgress
from fdn.services.tasks.worker.execution import limits_of
from fdn.services.tasks.worker.task_runner import HeldRun, RunInterrupted, RunnerHost, TaskRunner
from fdn.transports.parcel import Body
from fdn.values.stored_arguments import parameter_list, rebind
from fdn.values.type_notes import without_notes

__all__ = ("LOCAL_OPTIONS", "ClientTaskRunner", "WorkerOffer", "read_offer", "refuse_unknown")

_log = logging.getLogger(__name__)
# The options of `@app.task` that concern the worker's own process, and so are never sent to the node.
LOCAL_OPTIONS: Final = frozenset(
    ("name", "retry_on", "no_retry", "threads", "processes", "memory", "recycle_after", "soft_timeout")
)
_SLOTS: Final = 16
_BUSY_S: Final = 0.25  # before a run is given back whose only possible workers are busy
_encode = msgspec.msgpack.Encoder().encode


class _WireOptions(msgspec.Struct):
    """The options that only a client worker has, and `slots`, whose default differs from that of `@app.task`."""

    parameters: Annotated[list[str], msgspec.Meta(max_length=256)] = []
    packed: bool = False
    retry_timeouts: bool = True  # whether `retries` also applies to a run that has passed its `timeout`
    slots: Annotated[int, msgspec.Meta(ge=1, le=10_000)] = _SLOTS
    origin: Annotated[str, msgspec.Meta(max_length=1000)] = ""


class _ForeignParameter(inspect.Parameter):
    """A parameter of a function in any language. Its name may be invalid in Python, such as `from` or `user-id`."""

    def __init__(self, name: object, kind: Any) -> None:
        if not isinstance(name, str) or not name:
            raise ValueError(f"{name!r:.100} is not a valid parameter name")
        # the base class accepts only Python names, so it gets a dummy, which the property `name` hides
        super().__init__("foreign", kind, default=None)
        self._foreign_name = name

    @property
    def name(self) -> str:
        return self._foreign_name


class WorkerOffer(NamedTuple):
    """The validated options of a worker's SUBSCRIBE. With `is_packed`, the worker decodes the arguments itself."""

    definition: TaskDefinition
    slots: int
    is_packed: bool
    began_at: float
    origin: str  # see `fdn.runner.origins`


def refuse_unknown(what: str, options: Mapping[str, Any], known: set[str]) -> None:
    """Raise `BadRequest` for the first option that is not known."""
    for key in options.keys() - known:
        near = difflib.get_close_matches(key, known, n=1)
        hint = f"did you mean {near[0]}?" if near else f"expected {', '.join(sorted(known))}"
        raise BadRequest(f"{what} has no option {key[:100]!r}", hint=hint)


def read_offer(name: str, options: Mapping[str, Any], now: float) -> WorkerOffer:
    """Check a worker's options as `@app.task` checks its own.

    Raises:
        BadRequest: An option is unknown, or has the wrong type.
        ConfigError: An option has an invalid value.
    """
    own = set(_WireOptions.__struct_fields__)
    declared = {key for key, it in inspect.signature(define_task).parameters.items() if it.kind is it.KEYWORD_ONLY}
    refuse_unknown(f"a worker of task {name}", options, own | (declared - LOCAL_OPTIONS))

    async def placeholder() -> None:
        """Do nothing: this placeholder only carries the signature of the worker's function."""

    try:
        wire = msgspec.convert(options, _WireOptions)
        kinds: dict[str, Any] = dict.fromkeys(wire.parameters, inspect.Parameter.POSITIONAL_OR_KEYWORD)
        # `per` and `unique` name parameters, so the signature must have those, even if the worker did not list them
        if per := options.get("per"):
            kinds.setdefault(per, inspect.Parameter.KEYWORD_ONLY)
        unique = options.get("unique") or ()
        for key in (unique,) if isinstance(unique, str) else () if unique is True else unique:
            kinds.setdefault(key, inspect.Parameter.KEYWORD_ONLY)
        parameters = [_ForeignParameter(key, kind) for key, kind in kinds.items() if not str(key).startswith(HEADER)]
        vars(placeholder)["__signature__"] = inspect.Signature(parameters)
        chosen = {key: it for key, it in options.items() if key not in own}
        # the exception classes that are never retried
        final = () if wire.retry_timeouts else DeadlineExceeded
        definition = define_task(placeholder, name=name, slots=wire.slots, no_retry=final, **chosen)
        # check that the leader will be able to decode the policy
        msgspec.msgpack.decode(_encode(policy := definition.policy()), type=type(policy))
    except (TypeError, ValueError, AttributeError, OverflowError) as error:
        raise BadRequest(f"the options of task {name} cannot be read: {error}") from None
    return WorkerOffer(definition, wire.slots, wire.packed, now, wire.origin)


def _positional_call(packed: bytes, stored: str, declared: str) -> tuple[list[msgspec.Raw], dict[str, msgspec.Raw]]:
    """Return stored arguments in the order of a worker's `parameters`, which may list only the first ones.

    Raises:
        BadRequest: An argument has no position. The worker's language may lack keywords, so none becomes a keyword.
    """
    args, kwargs = split_arguments(packed)
    if not declared:
        return args, kwargs
    named = {key: kwargs[key] for key in declared.split(",") if key in kwargs}  # `declared` lists no keyword-only name
    with contextlib.suppress(BadRequest):
        if len(moved := rebind(args, named, stored, f"{declared},*-")[0]) == len(args):
            return moved, kwargs
    text = f"the task was stored for the parameters ({stored[:300]}), and its worker takes ({declared[:300]})"
    hint = "start a worker that keeps the names, and adds parameters only at the end"
    raise BadRequest(text, hint=hint, unfit_arguments=True, lost_name=True)


class ClientTaskRunner(TaskRunner):
    """A runner that executes tasks on connected clients. Their options combine, and each adds slots.

    Args:
        pull_number: A number above that of every earlier pull of this name from this node.

    Attributes:
        offers: The workers that take runs or still have some, the oldest first.
    """

    def __init__(self, offer: WorkerOffer, pull_number: int, host: RunnerHost) -> None:
        super().__init__(offer.definition, host)
        self.offers: dict[RemoteWorker, WorkerOffer] = {}
        self._pull_number = max(self._pull_number, pull_number)
        # This node does not have the workers' functions, so it counts as a build of its own.
        self._build = f"workers of {host.node}"
        self._node_slots = None  # `tasks.concurrency` protects the node's own processor
        self._takes_more = False

    @property
    def pull_number(self) -> int:
        """The number of the last pull."""
        return self._pull_number

    def sync_with_workers(self, *, is_ready: bool) -> None:
        """Update the options, the slots and the open pull after a worker has joined, changed or left."""
        self.offers = {it: offer for it, offer in self.offers.items() if it.running or not it.is_leaving}
        staying = [it for it in self.offers if not it.is_leaving]
        self._slots.size = sum(it.running if it.is_leaving else offer.slots for it, offer in self.offers.items())
        if self._is_closed or not (staying and is_ready):
            self.stop_pulling()
            return
        offers = [(it.peer, self.offers[it]) for it in staying]
        started_at, author, policy = combine(
            [Declaration(it.began_at, by, it.definition.policy()) for by, it in offers]
        )
        self._definition = offers[-1][1].definition
        self._policy = msgspec.structs.replace(policy, takes=None)
        self._host = dataclasses.replace(self._host, started_at=started_at, worker=author)
        self.name_origin = next((it.origin for _, it in offers if it.origin), "")
        self._takes_more = True
        self._renew_pull()

    def _read(self, packed: bytes, grant: TaskGrant) -> dict[str, Any]:
        """Decode nothing: `_send` passes the encoded arguments on to the worker."""
        return {}

    def _capacity(self) -> int:
        """Return the base capacity, less the free slots of blocked workers."""
        unusable = (offer.slots - it.capacity(offer.slots) for it, offer in self.offers.items() if not it.is_leaving)
        return super()._capacity() - sum(unusable)

    async def _invoke(self, run: HeldRun, scope: Scope, values: dict[str, Any], packed: bytes) -> Any:
        about = self._describe_run(run.grant)._note(call=None)  # the function and its parameters are in another program
        limits = limits_of("task", self._definition, run.holding, run.flag_cancelled)
        sent: list[WorkerRun] = []
        try:
            return await self._place.run(about, self._send_until_taken, (run, packed, sent), {}, limits)
        except DeadlineExceeded:
            # a run that the worker never began is given back, and does not count as timed out
            if sent and not await asyncio.shield(sent[-1].begun):
                raise RunInterrupted(RunReport(run.grant.token, "stopped")) from None
            raise

    async def _send_until_taken(self, run: HeldRun, packed: bytes, sent: list[WorkerRun]) -> msgspec.Raw:
        """Send a run to the least loaded worker that takes its arguments, and return its encoded result."""
        refused: set[RemoteWorker] = set()
        while True:
            untried = {it: offer.slots for it, offer in self.offers.items() if not it.is_leaving and it not in refused}
            free = [it for it in untried if not it.is_blocked and it.running < untried[it]]
            if not free:  # a worker has left since the pull, is blocked, or has refused the arguments
                break
            # Prefer a worker with usable capacity, and then the lowest share of slots in use.
            worker = min(free, key=lambda it: (it.running >= it.capacity(untried[it]), it.running / untried[it]))
            try:
                return await self._send(worker, run, packed, sent)
            except Error as error:
                if error.facts.pop("unfit_arguments", False) is not True:
                    raise
                error.facts.pop("no_retry", None)
                refused.add(worker)
                if all(it.is_leaving or it in refused for it in self.offers):
                    raise RunInterrupted(self._mismatch_report(run.grant, error)) from None
        if refused:
            await asyncio.sleep(_BUSY_S)
        raise RunInterrupted(RunReport(run.grant.token, "stopped"))

    async def _send(self, worker: RemoteWorker, run: HeldRun, packed: bytes, sent: list[WorkerRun]) -> msgspec.Raw:
        """Send a run to a worker, and return its encoded result. The run is appended to `sent`."""
        grant = run.grant
        body: dict[str, Any] = {"id": grant.id, "attempt": grant.runs + 1}
        parameters = parameter_list(self.offers[worker].definition.policy().parameters)
        if self.offers[worker].is_packed:
            body["packed"] = packed if worker.reads_notes else without_notes(packed)
            body["parameters"] = grant.parameters
            body["constrained"] = grant.is_constrained
            body["takes_arguments"] = True
            body["priority"] = grant.priority
            body["submitted_at"] = grant.submitted_at
            body["start_at"] = grant.start_at
            if grant.is_unvalidated:
                body["unvalidated"] = True
            if grant.is_input:
                body["input"] = True
        else:
            body["args"], body["kwargs"] = _positional_call(packed, grant.parameters, parameters)
        given = WorkerRun(
            body=body,
            result_bytes_max=self._host.settings.value_bytes_max,
            timeout_s=self._definition.pool.timeout,
            holding=run.holding,
            on_progress=functools.partial(self._take_progress, run),
        )
        sent.append(given)
        try:
            result = await worker.run(given)
        except WorkerGone as gone:
            if not gone.is_crash:
                raise RunInterrupted(RunReport(grant.token, "stopped")) from None
            fields = {"task": self._name, "task_id": grant.id}
            _log.warning("task %s %s crashed: %s", self._name, grant.id, gone, extra=fields)
            raise RunInterrupted(RunReport(grant.token, "crashed", str(gone).encode(), had_others=True)) from None
        except Error as error:
            if error.facts.pop("has_arguments", False) is True:
                # the worker has streamed new arguments for the retry, which `_next_arguments` reads
                error.facts["retry_arguments"] = given.chunks
                error.facts["retry_parameters"] = parameters
                vars(error)["_local_facts"] = ("retry_arguments",)
            raise
        return msgspec.Raw(result)

    def _take_progress(self, run: HeldRun, body: Body) -> None:
        # an unreadable report is dropped without a reply, like any unreadable message
        with contextlib.suppress(BadRequest):
            progress = decode(body, decoder_for(TaskProgress))
            context = TaskContext(on_progress=functools.partial(self._on_progress, run))
            context.progress(progress.done, progress.total, progress.message)

    def _next_arguments(self, error: BaseException, packed: bytes, grant: TaskGrant) -> tuple[bytes, str]:
        """Return the new arguments that the worker has sent for a retry, or empty bytes to keep the present ones."""
        if not isinstance(error, Error) or (arguments := error.facts.pop("retry_arguments", None)) is None:
            return b"", ""
        try:
            split_arguments(arguments)
        except (TypeError, ValueError, RecursionError) as cause:
            raise BadRequest(f"the arguments of the worker's retry cannot be read: {cause}") from None
        return within_limit(bytes(arguments), packed), str(error.facts.pop("retry_parameters", ""))

    def _failure_report(self, grant: TaskGrant, error: BaseException, *, may_retry: bool) -> RunReport:
        is_final = isinstance(error, Error) and error.facts.pop("no_retry", False) is True
        report = super()._failure_report(grant, error, may_retry=may_retry and not is_final)
        if isinstance(error, Error) and isinstance(backoff_s := error.facts.get("retry_after_s"), int | float):
            # clamp the worker's value to between 0 and about 95 years
            report.pause_s = min(max(0.0, backoff_s), 3e9)
            report.is_pause_requested = True
        return report
