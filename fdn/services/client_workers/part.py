"""The part that gives tasks and durable events to connected clients.

It also serves `fdn.task.submit` and `fdn.task.get` on the `data` channel, where large arguments and results travel in
chunks.
"""

import asyncio
import functools
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.errors import BadRequest, Conflict, Overloaded
from fdn.forwarding.client_workers import RemoteWorker, inline_body, join_chunks, split_into_chunks
from fdn.handlers.jobs import STREAMED
from fdn.handlers.stream_flow_control import StreamReceiver, StreamSender
from fdn.messages.payloads import DECODE_ERRORS, encode
from fdn.parts import DURABLE_PREFIX, TASK_PREFIX, PartOf
from fdn.runner.origins import are_in_conflict, name_conflict_error
from fdn.runtime.links.sessions import Session
from fdn.runtime.parts.part import Part
from fdn.runtime.parts.trends import counted
from fdn.services.client_workers.client_task_runner import ClientTaskRunner, read_offer
from fdn.services.tasks.face.definition import valid_task_name
from fdn.services.tasks.full_result import get_task_with_result
from fdn.services.tasks.part import TasksPart
from fdn.services.tasks.requests import GetTask, SubmitTasks
from fdn.transports.wire.envelope import Envelope
from fdn.values.type_notes import NOTES, without_notes
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("ClientWorkersPart",)

_BLOCKED_S: Final = 10.0  # time after a CANCEL from which a run without a reply is a problem
_SLACK_BYTES: Final = 64 * 1024  # allowance for the fields of a request other than its arguments
_REASSEMBLIES_MAX: Final = 4  # chunked requests that are reassembled at once


class ClientWorkersPart(Part):
    """Loaded when the first client worker connects.

    The parts `tasks` and `consumers` drain and close the runners and subscriptions that this part adds to them.
    """

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        self._runners: dict[str, ClientTaskRunner] = {}
        self._reassembly_slots = asyncio.Semaphore(_REASSEMBLIES_MAX)
        # above the pull numbers of all dropped runners, so that a new runner's pulls are not taken as outdated
        self._pull_number = 0

    async def admit(self, worker: RemoteWorker, options: dict[str, Any]) -> None:
        """Register a client as a worker for a task name or a consumer group, and start giving it work.

        Raises:
            Error: The name or an option is refused.
        """
        if worker.name.startswith(DURABLE_PREFIX):
            from fdn.services.client_workers.consumer import consume

            await consume(self.kernel, worker, worker.name.removeprefix(DURABLE_PREFIX), options)
            return
        kernel, name = self.kernel, valid_task_name(worker.name.removeprefix(TASK_PREFIX))
        # the permission that the worker needs: an action and its subject
        worker.rule = "serve", worker.name
        offer = read_offer(name, options, kernel.wall())
        own = [app.tasks[name] for app in kernel.node._apps if name in app.tasks]
        if any(it.is_workflow for it in own):
            raise Conflict(f"{name} is a workflow of node {kernel.identity.name}", hint="give the task another name=")
        tasks = await kernel.load(TasksPart)
        if offer.origin:
            await tasks.check_origins({name: offer.origin})
        if are_in_conflict(offer.origin, origin := tasks.own_origin(name)):
            raise name_conflict_error(f"the task {name!r}", offer.origin, origin, kernel.identity.name)
        for other, its in self._runners[name].offers.items() if name in self._runners else ():
            if not other.is_leaving and are_in_conflict(offer.origin, its.origin):
                raise name_conflict_error(f"the task {name!r}", offer.origin, its.origin, other.peer)
        if name not in self._runners:
            self._evict_idle_runners(tasks)
            self._runners[name] = tasks.attach(name, functools.partial(ClientTaskRunner, offer, self._pull_number))
        runner = self._runners[name]
        runner.offers[worker] = offer
        worker.on_change = functools.partial(self._sync_runner, runner)
        self._sync_runner(runner)

    async def handle_on_data(
        self, session: Session, call: Envelope, chunks: StreamReceiver | None, reply: StreamSender
    ) -> object:
        """Handle `fdn.task.submit` or `fdn.task.get`. Return the body of the REPLY, or `STREAMED`."""
        kernel, peer = self.kernel, session.peer
        if kernel.access is not None and not kernel.access.permissions.has_any_permission(peer, ("call", "read")):
            chunks = None  # read no chunks: the request is denied below, before it can fill the memory
        if chunks is None:
            packed = inline_body(call.body)
        else:
            async with self._reassembly_slots:
                chunks.open()
                packed = await join_chunks(chunks, kernel.settings.section("tasks").value_bytes_max + _SLACK_BYTES)
        try:
            payload = msgspec.msgpack.decode(packed)
        except (*DECODE_ERRORS, TypeError) as error:
            raise BadRequest(f"the payload cannot be read: {error}") from None
        self._authorize(peer, call.to, payload)
        tasks = await kernel.load(TasksPart)
        if call.to == SubmitTasks.NAME:
            result: Any = await tasks.respond(SubmitTasks.from_client(payload), None)
        else:
            result = await get_task_with_result(tasks, GetTask.from_client(payload))
            self._authorize(peer, call.to, payload)  # the rules may have changed during a long wait
        packed = msgspec.msgpack.encode(result)
        if session.is_client_without(NOTES):  # the connection's exit does not look into chunks
            packed = without_notes(packed)
        # None means that the result fits into one message
        if (large := split_into_chunks(packed, kernel.settings)) is None:
            return msgspec.Raw(packed)
        for chunk in large:
            await reply.send(encode(chunk))
        await reply.end()
        return STREAMED

    def on_ready(self) -> None:
        for runner in self._runners.values():
            self._sync_runner(runner)

    def problems(self) -> Iterator[Problem]:
        node, now = self.kernel.identity.name, asyncio.get_running_loop().time()
        for name, runner in self._runners.items():
            # `abandoned` has the time of each cancelled run that the worker has not ended yet
            ages = [(now - at, it.peer) for it in runner.offers for at in it.abandoned.values()]
            if blocked := [it for it in ages if it[0] >= _BLOCKED_S]:
                age_s, worker = max(blocked)
                yield Problem(
                    kind="thread_blocked",
                    subject=f"{name}@{node}",
                    sentence=f"{counted(len(blocked), 'cancelled run')} of task {name} still hold a worker's slot",
                    reason=f"worker {worker} has ignored a cancellation for {age_s:.0f} s; restart that worker",
                    numbers={"blocked_runs": len(blocked), "oldest_s": age_s},
                    node=node,
                )

    def _authorize(self, peer: str, request: str, payload: Any) -> None:
        if (access := self.kernel.access) is not None and (
            denied := access.permissions.request_denial(peer, request, payload)
        ):
            raise denied

    def _sync_runner(self, runner: ClientTaskRunner) -> None:
        runner.sync_with_workers(is_ready=self.kernel.is_ready())

    def _evict_idle_runners(self, tasks: TasksPart) -> None:
        """Make space for a new runner: at the limit, drop the runners without workers, or else raise `Overloaded`.

        Below the limit such runners stay, so that their counters survive.
        """
        limit = self.kernel.settings.calls.client_services_max
        if len(self._runners) >= limit:
            # `offers` has the runner's workers, and `held` its runs
            for name in [name for name, it in self._runners.items() if not it.offers and not it.held]:
                self._pull_number = max(self._pull_number, self._runners.pop(name).pull_number + 1)
                tasks.detach(name)
        if len(self._runners) >= limit:
            message = f"the workers of this node run {limit} task names (calls.client_services_max)"
            raise Overloaded(message, hint="connect to another node")
