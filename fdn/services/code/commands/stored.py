"""Reads what the cluster has stored, and decodes it as the handlers of a new build would."""

import concurrent.futures
import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec

from fdn.cli.connection import ask
from fdn.errors import Error, NotFound
from fdn.messages.encoding import encode_inline
from fdn.messages.payloads import decode, signature_of
from fdn.services.actors.requests import ListActors, ShowActor
from fdn.services.code.breaks.findings import BuildBreak, BuildReport
from fdn.services.code.breaks.handlers import payload_misfits
from fdn.services.code.contracts import Contract
from fdn.services.code.lookup import reaches
from fdn.services.code.shapes import misfits, shape_of_value
from fdn.services.streams.consumers.requests import FindStreams, ListGroups
from fdn.services.tasks.requests import INLINE_BYTES_MAX, PAGE_MAX, GetTask, ListTasks, TaskInfo

if TYPE_CHECKING:
    from fdn.port import Request
    from fdn.sync import Client

__all__ = ("StoredCheck",)

_SHOWN_MAX: Final = 5  # examples, and distinct reasons
_READERS: Final = 16  # requests under way
_GONE: Final = "the new build does not have it"
_A = TypeVar("_A")
_Verdict = tuple[str, str]  # a stored value's label, and why it does not fit; empty if it fits


class StoredCheck:
    """Adds the findings about stored values to a report.

    Args:
        client: Connected to the cluster.
        running: The contracts that the build replaces.
        new: The build's contracts, each with its handler or declaration.
        report: Receives the findings.
        values_max: The number of values to read for each handler.
    """

    def __init__(
        self,
        client: "Client",
        running: Sequence[Contract],
        new: Sequence[tuple[Contract, Any]],
        report: BuildReport,
        values_max: int,
    ) -> None:
        self._client, self._running, self._new, self._report, self._max = client, running, new, report, values_max

    def run(self) -> None:
        """Check each kind of stored value."""
        self._events()
        tasks = {it.name: (it, task) for it, task in self._new if it.kind == "task"}
        for name in sorted({*tasks, *(it.name for it in self._running if it.kind == "task")}):
            self._tally("waiting tasks", name, self._decoded_tasks(name, tasks.get(name)))
        actors = {it.owner: actor for it, actor in self._new if it.kind == "actor"}
        for name in sorted({*actors, *(it.owner for it in self._running if it.kind == "actor")}):
            self._tally("actor states", name, self._decoded_states(name, actors.get(name)))

    def _decoded_tasks(self, name: str, declared: tuple[Contract, Any] | None) -> Iterator[_Verdict]:
        """A task that changes its state meanwhile may be listed twice."""
        query, known = ListTasks(name, ["scheduled", "waiting", "running"], limit=PAGE_MAX), set[str]()
        while page := self._ask_unless_unknown(query):
            ids = [it.id for it in page.tasks if it.id not in known]
            known.update(ids)
            if declared is None:
                yield from ((each, _GONE) for each in ids)
            else:
                tasks = self._ask_each([GetTask(each, name) for each in ids])
                yield from ((it.id, _task_refusal(it, *declared)) for it in tasks if not it.is_finished)
            if not page.next:
                return
            query.before = page.next

    def _decoded_states(self, name: str, declared: Any) -> Iterator[_Verdict]:
        query = ListActors(name, limit=1000)
        while page := self._ask_unless_unknown(query):
            keys = [it.key for it in page.actors if it.state_bytes]
            if declared is None or not declared.is_saved:
                yield from ((key, _GONE if declared is None else "the new class has no state") for key in keys)
            else:
                for actor in self._ask_each([ShowActor(name, key) for key in keys]):
                    read = functools.partial(declared.read_state, name, encode_inline(actor.state), actor.version)
                    yield actor.key, _refusal(read) if actor.state_bytes else ""
            if not page.truncated:
                return
            query.after = page.actors[-1].key

    def _ask_unless_unknown(self, request: "Request[_A]") -> _A | None:
        try:
            return ask(self._client, request)
        except NotFound:
            return None

    def _ask_each(self, requests: Sequence["Request[_A]"]) -> list[_A]:
        """Return the answers, without those about values that were removed meanwhile."""
        with concurrent.futures.ThreadPoolExecutor(_READERS) as readers:
            return [answer for answer in readers.map(self._ask_unless_unknown, requests) if answer is not None]

    def _events(self) -> None:
        durable = [(it, handler) for it, handler in self._new if it.kind == "subscription" and it.owner]
        for contract, handler in durable:
            self._tally("stored events", contract.name, self._decoded_events(contract, handler))
        kept = {it.owner for it, _ in durable}
        gone = {it.owner: it.name for it in self._running if it.kind == "subscription" and it.owner}
        for group in sorted(gone.keys() - kept):
            with self._noting_failure("stored events", gone[group]):
                streams = ask(self._client, FindStreams(gone[group]))
                rows = [row for it in streams for row in ask(self._client, ListGroups(it))]
                if lag := sum(row["lag"] for row in rows if row["group"] == group):
                    reason = f"the group {group} has unhandled events, and the new build does not consume it"
                    self._report.breaks.append(BuildBreak("stored events", gone[group], [reason], count=lag))

    def _decoded_events(self, contract: Contract, handler: Callable[..., Any]) -> Iterator[_Verdict]:
        read = signature_of(contract.name, handler, strict=False).arguments
        former = [it for it in self._running if it.kind == "subscription" and it.owner == contract.owner]
        if ask(self._client, FindStreams(contract.name)):
            for event in self._client.replay(contract.name, payload=msgspec.Raw):
                reason = _refusal(functools.partial(read, event.payload))
                if reason and (olds := [it for it in former if reaches(event.subject, it)]):
                    shape = shape_of_value(decode(event.payload))
                    reason *= not all(payload_misfits(shape, it) for it in olds)  # the running build refuses it too
                yield f"{event.stream} #{event.sequence}", reason

    def _tally(self, kind: str, name: str, verdicts: Iterable[_Verdict]) -> None:
        reasons, examples, read, count = dict[str, None](), list[str](), 0, 0
        with self._noting_failure(kind, name):
            for label, reason in verdicts:
                if read == self._max:
                    self._report.incomplete.append(f"{name} has more than {read} {kind}; raise --stored-max")
                    break
                read, count = read + 1, count + bool(reason)
                if reason and len(examples) < _SHOWN_MAX:
                    examples.append(label)
                if reason and len(reasons) < _SHOWN_MAX:
                    reasons[reason] = None
        self._report.checked[kind] = self._report.checked.get(kind, 0) + read
        if count:
            self._report.breaks.append(BuildBreak(kind, name, [*reasons], count=count, examples=examples))

    @contextlib.contextmanager
    def _noting_failure(self, kind: str, name: str) -> Iterator[None]:
        try:
            yield
        except Error as error:
            self._report.incomplete.append(f"the {kind} of {name} cannot be read: {error.message}")


def _task_refusal(task: TaskInfo, contract: Contract, declared: Any) -> str:
    if task.arguments_bytes <= INLINE_BYTES_MAX:
        return _refusal(functools.partial(declared.signature.read, encode_inline((task.args, task.kwargs))))
    if reason := _refusal(functools.partial(declared.signature.bind, task.args, task.kwargs)):
        return reason
    # None stands for each large argument, whose type stays unchecked.
    given = dict(zip((it.name for it in contract.parameters), task.args, strict=False)) | task.kwargs
    small = (it for it in contract.parameters if given.get(it.name) is not None)
    return next((text for it in small for text in misfits(shape_of_value(given[it.name]), it.shape, it.name)), "")


def _refusal(read: Callable[[], object]) -> str:
    """Return why a value does not decode. A class's own validation may raise anything."""
    try:
        read()
    except Error as error:
        return error.message.removeprefix("payload does not fit: ")
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return ""
