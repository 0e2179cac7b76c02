"""Checks that a new build can read the cluster's stored values.

It fetches durable events, unfinished tasks, workflow histories, schedules, actor states, alarms and the arguments of
supervised children. It decodes or replays each value as the new build would.

A *contract* is a handler's name, parameters and reply type. Where `declared` is a pair, it holds the new build's
contract and its declaration; None means that the build lacks the handler. `loss` is a reason that applies even to a
value that decodes: a renamed field, a changed meaning, or a removed handler.
"""

import asyncio
import contextlib
import functools
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.cli.connection import send_request
from fdn.errors import BadRequest, Conflict, Denied, Error, NotFound
from fdn.messages.binding import signature_of
from fdn.messages.encoding import encode_inline
from fdn.messages.payloads import decode
from fdn.services.actors.requests import ReadActorStates, SavedStates
from fdn.services.code.breaks.findings import BuildBreak, BuildReport
from fdn.services.code.breaks.handler_contracts import moved_argument, payload_mismatches, silent_change
from fdn.services.code.commands.code_queries import some_names
from fdn.services.code.contracts import Contract
from fdn.services.code.name_resolution import reaches
from fdn.services.code.shapes import ChangedMeaning, RenamedField, shape_mismatches, shape_of_value
from fdn.services.streams.consumers.requests import FindStreams, ListGroups
from fdn.services.supervision.requests import ListChildren
from fdn.services.tasks.requests import INLINE_BYTES_MAX, CountTasks, ListTasks, TaskInfo
from fdn.values.exception_reports import summary_of
from fdn.values.type_notes import never_note

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = ("StoredValueCheck",)

_SHOWN_MAX: Final = 5  # the limit for examples, and for distinct reasons, in one finding
_GONE: Final = "the new build does not have it"
_Verdict = tuple[str, str]  # a stored value's label, and why the new build cannot read it; empty if it can


class StoredValueCheck:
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
        self._check_events()
        tasks = {it.name: (it, task) for it, task in self._new if it.kind == "task"}
        for name in sorted({*tasks, *(it.name for it in self._running if it.kind == "task")}):
            replayable: list[TaskInfo] = []
            self._tally("waiting tasks", name, self._task_verdicts(name, tasks.get(name), replayable))
            self._tally(
                "histories",
                name,
                self._history_verdicts(tasks[name][1], replayable) if replayable else (),
                shows_none=False,
            )
            self._tally("schedules", name, self._schedule_verdicts(name, tasks.get(name)), shows_none=False)
        actors = {it.owner: actor for it, actor in self._new if it.kind == "actor"}
        for name in sorted({*actors, *(it.owner for it in self._running if it.kind == "actor")}):
            alarms: list[_Verdict] = []
            self._tally("actor states", name, self._state_verdicts(name, actors.get(name), alarms))
            self._tally("alarms", name, alarms, shows_none=False)

    def check_children(self, replaced: Collection[str], declared: Mapping[str, Any]) -> None:
        """Check the stored arguments of supervised children.

        Args:
            replaced: The names of the running child functions that the build replaces.
            declared: The build's child functions, by name.
        """
        verdicts: dict[str, list[_Verdict]] = {name: [] for name in sorted({*replaced, *declared})}
        if not verdicts:
            return
        with self._noting_failure("children", "the supervision trees", refusals=Denied):
            listed = send_request(self._client, ListChildren())
            if listed.omitted:
                self._report.unchecked.append(f"{listed.omitted} children lie past the end of the list of trees")
            for root in (
                it.path for it in listed.children if "/" not in it.path and it.state not in ("ended", "failed")
            ):
                tree = send_request(self._client, ListChildren(root, has_tree=True)).tree
                assert tree is not None
                for child in (it for it in tree.leaves() if it.function in verdicts):
                    function = declared.get(child.function)
                    reason = (
                        _decode_error(functools.partial(function.arguments, child.arguments)) if function else _GONE
                    )
                    verdicts[child.function].append((f"{child.name} of {root}", reason))
        for name, found in verdicts.items():
            self._tally("children", name, found, shows_none=False)

    def _task_verdicts(
        self, name: str, declared: tuple[Contract, Any] | None, replayable: list[TaskInfo]
    ) -> Iterator[_Verdict]:
        """Yield a verdict on each unfinished task's arguments. Append each workflow that passes to `replayable`."""
        query, known = ListTasks(name, ["scheduled", "waiting", "running"], limit=200, is_full=True), set[str]()
        while True:
            page = send_request(self._client, query)
            for task in page.tasks:
                if task.id not in known:  # a task that changes its state meanwhile may be listed twice
                    known.add(task.id)
                    reason = _task_decode_error(task, *declared, self._running) if declared else _GONE
                    yield task.id, (reason := reason or self._misreading("task", name, task.args))
                    if declared is not None and declared[1].is_workflow and not reason:
                        replayable.append(msgspec.structs.replace(task, args=[], kwargs={}))
            if not page.next:
                return
            query.before = page.next

    def _history_verdicts(self, workflow: Any, tasks: Iterable[TaskInfo]) -> Iterator[_Verdict]:
        """Replay each workflow's history against the new code, and yield the verdicts. Note the unclear ones."""
        from fdn.services.workflows.history_check import check_history, read_export

        doubts: dict[str, list[str]] = {}
        with asyncio.Runner() as runner:
            for task in tasks:
                try:
                    stored = read_export(self._client.tasks.run(task.name, task.id).export())
                except (BadRequest, Conflict, NotFound) as error:
                    doubts.setdefault(f"the history cannot be read: {error.message}", []).append(task.id)
                    continue
                verdict = runner.run(check_history(workflow, stored))
                # a parked workflow has already stopped, because its history does not fit the running code
                if verdict.mismatch and task.error.startswith("Error: parked"):
                    doubts.setdefault("parked already, and the new build does not fit either", []).append(task.id)
                elif verdict.uncertainty:
                    doubts.setdefault(verdict.uncertainty, []).append(task.id)
                else:
                    yield task.id, verdict.mismatch
        for position, (doubt, ids) in enumerate(doubts.items()):
            # all doubts beyond the limit share one last line
            if position == _SHOWN_MAX:
                ids, doubt = [it for each in [*doubts.values()][position:] for it in each], "other reasons"
            if position <= _SHOWN_MAX:
                self._report.unchecked.append(f"the histories of {workflow.name} ({some_names(ids)}): {doubt}")

    def _schedule_verdicts(self, name: str, declared: tuple[Contract, Any] | None) -> Iterator[_Verdict]:
        """Yield a verdict on each schedule of a task.

        The new build's declaration replaces a declared schedule. If the build lacks the task, the stored schedule goes
        on.
        """
        for counts in send_request(self._client, CountTasks(name)):
            if counts.schedule:
                yield counts.schedule, "" if declared else f"{_GONE}; `fdn task forget` deletes the schedule"
            for it in self._client.tasks.schedules(name) if counts.schedules else ():
                packed = encode_inline((it.args, it.kwargs))
                reason = (
                    _decode_error(functools.partial(declared[1].signature.read_stored, packed)) if declared else _GONE
                )
                yield it.id, reason or self._misreading("task", name, it.args)

    def _misreading(self, kind: str, name: str, args: Sequence[Any]) -> str:
        """Return why the new build would misread the arguments of some stored work, or an empty string."""
        new = (it for it, _ in self._new if (it.kind, it.name) == (kind, name))
        running = self._running
        reasons = (moved_argument(running, it, len(args)) or silent_change(running, it, ChangedMeaning) for it in new)
        return next(reasons, "")

    def _state_verdicts(self, name: str, declared: Any, alarms: list[_Verdict]) -> Iterator[_Verdict]:
        """Yield a verdict on each saved state of an actor class. Append the verdicts on its alarms to `alarms`."""
        # an empty page whose cursor `next` points at the start
        page = SavedStates([], (0, ""))
        while page.next is not None:
            page = send_request(self._client, ReadActorStates(name, page.next, has_alarms=True))
            for (key, method, args), parameters in zip(page.alarms or (), page.alarm_parameters, strict=True):
                reason = _alarm_decode_error(declared, method, args, parameters)
                alarms.append((key, reason or self._misreading("actor", f"{name}.{method}", args)))
            for key, version, state in page.states:
                if declared is None or not declared.is_saved:
                    yield key, _GONE if declared is None else "the new class has no state"
                else:
                    yield key, _decode_error(functools.partial(self._read_state, name, declared, state, version))

    def _read_state(self, name: str, declared: Any, state: bytes, version: int) -> None:
        """Raise if a state cannot be read, or if it would lose a stored value."""
        if unknown := declared.read_state(name, state, version)[1]:
            text = f"the stored field {min(map(str, unknown))} is neither declared nor migrated"
            self._report.notes.append(f"in the states of {name}, {text}; it is carried along")

    def _check_events(self) -> None:
        """Check the events of each durable subscription, and report a removed consumer group that has a backlog."""
        # a subscription's `owner` is its consumer group, and is empty unless it is durable
        durable = [(it, handler) for it, handler in self._new if it.kind == "subscription" and it.owner]
        for contract, handler in durable:
            self._tally("stored events", contract.name, self._event_verdicts(contract, handler))
        kept = {it.owner for it, _ in durable}
        gone = {it.owner: it.name for it in self._running if it.kind == "subscription" and it.owner}
        for group in sorted(gone.keys() - kept):
            with self._noting_failure("stored events", gone[group]):
                streams = send_request(self._client, FindStreams(gone[group]))
                rows = [row for it in streams for row in send_request(self._client, ListGroups(it))]
                if lag := sum(row["lag"] for row in rows if row["group"] == group):
                    reason = f"the group {group} has unhandled events, and the new build does not consume it"
                    self._report.breaks.append(BuildBreak("stored events", gone[group], [reason], count=lag))

    def _event_verdicts(self, contract: Contract, handler: Callable[..., Any]) -> Iterator[_Verdict]:
        read = signature_of(contract.name, handler, strict=False, may_note=never_note, selects=True).arguments
        former = [it for it in self._running if it.kind == "subscription" and it.owner == contract.owner]
        loss = silent_change(former, contract, RenamedField) or silent_change(former, contract, ChangedMeaning)
        if send_request(self._client, FindStreams(contract.name)):
            for event in self._client.replay(contract.name, payload=msgspec.Raw):
                reason = _decode_error(functools.partial(read, event.payload))
                if reason and (olds := [it for it in former if reaches(event.subject, it)]):
                    shape = shape_of_value(decode(event.payload))
                    # it is no new break if the running build rejects the event too
                    reason *= not all(payload_mismatches(shape, it) for it in olds)
                yield f"{event.stream} #{event.sequence}", reason or loss

    def _tally(self, kind: str, name: str, verdicts: Iterable[_Verdict], *, shows_none: bool = True) -> None:
        """Count the verdicts up to the limit, and add one finding if any value has failed.

        With `shows_none`, the report lists the kind as checked even if there was no value.
        """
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
        if read or shows_none:
            self._report.checked[kind] = self._report.checked.get(kind, 0) + read
        if count:
            self._report.breaks.append(BuildBreak(kind, name, [*reasons], count=count, examples=examples))

    @contextlib.contextmanager
    def _noting_failure(self, kind: str, name: str, refusals: type[Error] | tuple[()] = ()) -> Iterator[None]:
        """Record why values cannot be read. An error in `refusals` leaves them unchecked; any other stops a rollout."""
        try:
            yield
        except Error as error:
            gaps = self._report.unchecked if isinstance(error, refusals) else self._report.incomplete
            gaps.append(f"the {kind} of {name} cannot be read: {error.message}")


def _task_decode_error(task: TaskInfo, contract: Contract, declared: Any, running: Collection[Contract]) -> str:
    """Return why the new build cannot decode a task's arguments, or an empty string."""
    has_arrays = re.search(r"'<\d+ bytes>'", repr((task.args, task.kwargs)))  # as `TaskInfo` shows them
    if task.arguments_bytes <= INLINE_BYTES_MAX and not has_arrays:
        return _decode_error(functools.partial(declared.signature.read_stored, encode_inline((task.args, task.kwargs))))
    if reason := _decode_error(functools.partial(declared.signature.bind, task.args, task.kwargs)):
        return reason
    # None stands for each large argument, whose type stays unchecked.
    given = dict(zip((it.name for it in contract.parameters), task.args, strict=False)) | task.kwargs
    small = (it for it in contract.parameters if given.get(it.name) is not None)
    mismatches = (text for it in small for text in shape_mismatches(shape_of_value(given[it.name]), it.shape, it.name))
    return str(next(mismatches, "")) or silent_change(running, contract, RenamedField)


def _alarm_decode_error(declared: Any, name: str, args: list[bytes], parameters: str) -> str:
    if declared is None or (method := declared.methods.get(name)) is None:
        return f"the new build does not have the method {name}"
    return _decode_error(lambda: method.decode(method.name_arguments(args, {}, parameters), is_stored=True))


def _decode_error(read: Callable[[], object]) -> str:
    """Call `read`, and return why it failed, or an empty string. A class's own validation may raise anything."""
    try:
        read()
    except Error as error:
        return error.message.removeprefix("payload does not fit: ")
    except Exception as error:
        return summary_of(error)
    return ""
