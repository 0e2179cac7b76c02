"""The workload of calls, casts and streaming calls: replies match requests, and handlers run as often as promised."""

import asyncio
import dataclasses
import functools
import itertools
from collections.abc import AsyncIterator, Callable
from typing import Any

import fdn
from tools.sim.cluster.workloads._excuses import nodes_of
from tools.sim.cluster.workloads._messages import CLASSES, Message, Messages
from tools.sim.cluster.workloads._runs import insist
from tools.sim.cluster.workloads._traffic import Bursts, LongWork, draw_timeout, living, living_nodes, was_hit
from tools.sim.cluster.world import DRAIN_S, Answer, Process, Workload, World
from tools.sim.history import Outcome

__all__ = ("Calls",)

# A node answers NotFound for a service that only unreachable nodes offer (docs/reference/clients.md).
_EXPECTED = (fdn.NotFound,)
# A client waits this much longer than its timeout for the node's own error.
_GRACE_S = 1.0
_ITEMS = 6


@dataclasses.dataclass(kw_only=True)
class _Request:
    """One call or cast.

    Attributes:
        work_s: The time that the handler takes.
        runs: The processes in which the handler began.
        is_late: True if a handler began in a node that drains.
    """

    caller: Process
    work_s: float
    runs_max: int = 1
    node: str = ""
    is_refused: bool = False
    is_late: bool = False
    runs: list[Process] = dataclasses.field(default_factory=list)
    answer: Answer[Any] | None = None


class Calls(Workload):
    """A request's payload is its index in the record. Every node serves, with few slots in some seeds."""

    NAME = "calls"
    PROBLEMS = ("code_warning:delivery_ends_early",)  # for a cast with `delivery=` to a client
    RARE = (
        "calls: a retry ran a call twice",
        "calls: a call without an answer ran",
        "calls: a stream broke after some items",
        "calls: a full mailbox refused a call",
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._bursts = Bursts(world, self._act, per_s=1.5 if world.is_plain else 2.5)
        self._slots = world.rng.choice((1, 64))
        self._policy = fdn.Policy(retries=2, try_timeout_s=world.rng.choice((0.0, 1.0)))
        self._long = LongWork(world)
        self._ledger = Messages(world, self.NAME)
        self._casts: list[Message] = []
        self._servers: list[str] = []  # the names of the clients that serve
        self._requests: list[_Request] = []
        self._running: list[Process] = []
        self._last_casts: dict[tuple[Process, int], int] = {}

    def declare(self, app: fdn.App, process: Process) -> None:
        slots: dict[str, Any] = {"concurrency": self._slots, "mailbox_max": self._slots}

        @app.service("calls-echo", **slots)
        async def echo(number: int, context: fdn.Context) -> str:
            self._begin(process, number)
            self.world.require(context.headers.get("number") == str(number), "calls: a header is wrong", number)
            await self._work(process, number)
            if self._requests[number].is_refused:
                raise fdn.Conflict(f"refused {number}")
            return f"{number} {process.id}"

        @app.service("calls-relay")
        async def relay(number: int) -> Any:
            self._note_drain(process, number)
            return await process.api.call("calls-echo", number)

        @app.service("calls-count", **slots)
        async def count(number: int) -> AsyncIterator[list[int]]:
            self._begin(process, number)
            for index in range(_ITEMS):
                await self._work(process, number)
                yield [number, index]

        @app.service("calls-collect", **slots)
        async def collect(number: int, items: AsyncIterator[int]) -> list[int]:
            self._begin(process, number)
            return [number, *[item async for item in items]]

        @app.service("calls-note", concurrency=1)
        async def note(first: int, number: int) -> None:
            self._begin(process, number)
            is_in_order = self._last_casts.get((process, first), -1) < number
            self.world.require(is_in_order, "calls: casts of one task overtook each other", f"{number} {process.id}")
            self._last_casts[process, first] = number

        async def job(number: int) -> None:
            await self._ledger.handle(process, self._casts[number])

        async def delegate() -> None:
            """Cast under the default timeout of a call, which must not limit the casts."""
            await self._cast_jobs(process)

        if not self.world.is_plain:
            app.service("calls-job", concurrency=self._slots)(job)
            app.service("calls-delegate")(delegate)

    def _begin(self, process: Process, number: int) -> None:
        if process.is_alive:
            self.world.note(f"{process.id} runs call {number}")
            self._requests[number].runs.append(process)
            self._note_drain(process, number)

    def _note_drain(self, process: Process, number: int) -> None:
        self._requests[number].is_late |= isinstance(process.api, fdn.Node) and process.api._draining

    async def _work(self, process: Process, number: int) -> None:
        self._running.append(process)
        try:
            await asyncio.sleep(self._requests[number].work_s)
        finally:
            self._running.remove(process)

    async def drive(self, process: Process) -> None:
        if not isinstance(process.api, fdn.Client):
            self._ledger.add_receiver(process)
        # A client that serves never leaves a node that is cut off, so only some clients serve.
        elif process.name in self._servers or self.world.draws(process.rng, 0.5):
            await self._serve(process, process.api)
        await self._ledger.wait_for_receivers()
        await self._bursts.drive(process)

    async def _serve(self, process: Process, client: fdn.Client) -> None:
        async def job(number: int) -> None:
            await self._ledger.handle(process, self._casts[number])

        name = f"calls-job-{process.name}"
        await insist(self.world, process, f"serve {name}", lambda: client.serve(name, job, concurrency=self._slots))
        self._ledger.add_receiver(process)
        self._servers.append(process.name)

    async def _cast_jobs(self, process: Process) -> None:
        """Cast to any node, to one node, or to a client."""
        rng = process.rng
        services = {it.name: f"calls-job@{it.name}" for it in nodes_of(self.world)}
        services |= {name: f"calls-job-{name}" for name in self._servers}
        target, service = ("", "calls-job") if rng.random() < 0.3 else rng.choice([*services.items()])
        options: dict[str, Any] = {} if process.kind == "client" else {"delivery": rng.choice(CLASSES)}
        for _ in range(3):
            number = len(self._casts)
            cast = Message(
                what=f"cast {service} {number} {options}",
                sender=process,
                target=target,
                work_s=self._long.draw_s(process) or rng.choice((0.0, 0.5)),
                **options,
            )
            self._casts.append(cast)
            await self._ledger.send(cast, process.api.cast(service, number, **options), _EXPECTED)

    async def _delegate(self, process: Process) -> None:
        await self.world.ask(process, "call calls-delegate", process.api.call("calls-delegate"), _EXPECTED)

    async def _act(self, process: Process) -> None:
        acts = (self._call, self._call, self._call, self._read_stream, self._send_stream, self._cast)
        jobs = () if self.world.is_plain else (self._cast_jobs, self._cast_jobs, self._cast_jobs, self._delegate)
        await process.rng.choice((*acts, *jobs))(process)

    def _new(self, process: Process) -> tuple[int, _Request]:
        request = _Request(caller=process, work_s=process.rng.choice((0.0, 0.05, 0.4, 1.5)))
        self._requests.append(request)
        return len(self._requests) - 1, request

    async def _call(self, process: Process) -> None:
        number, request = self._new(process)
        request.is_refused = process.rng.random() < 0.1
        long_s = self._long.draw_s(process)
        request.work_s += long_s
        timeout_s = draw_timeout(process) + long_s
        target = "calls-echo"
        options: dict[str, Any] = {"timeout": timeout_s, "headers": {"number": str(number)}}
        match process.rng.choice(("plain", "retry", "policy", "node", "relay")):
            case "retry":
                options["retry"] = 2
                request.runs_max = 3
            case "policy" if process.kind != "client":
                # The handler is not idempotent, so a policy repeats only the tries that surely did not run.
                options["policy"] = self._policy
            case "node":
                request.node = process.rng.choice([it for it in self.world.processes if it.kind != "client"]).name
                target += f"@{request.node}"
            case "relay":
                target = "calls-relay"
        call = process.api.call(target, number, **options)
        answer = await self.world.ask(process, f"call {target} {number}", call, (*_EXPECTED, fdn.Conflict))
        request.answer = answer
        require = self.world.require
        evidence = f"{process.id} {target} {number}: {answer}"
        is_in_time = answer.ended_at - answer.began_at <= timeout_s + _GRACE_S
        was_paused = was_hit(self.world, process, ("pause",), answer.began_at)
        require(is_in_time or was_paused, "calls: a call outlasted its timeout", evidence)
        if answer.is_ok:
            is_own = answer.value in [f"{number} {runner.id}" for runner in request.runs] and not request.is_refused
            require(is_own, "calls: a caller got a foreign answer", evidence)
        elif isinstance(answer.error, fdn.Conflict):
            require(answer.error.message == f"refused {number}", "calls: a caller got a foreign error", evidence)
        elif isinstance(answer.error, fdn.Overloaded):
            self.world.reach("calls: a full mailbox refused a call")

    async def _read_stream(self, process: Process) -> None:
        number, request = self._new(process)
        wanted = process.rng.choice((2, _ITEMS + 1))
        items: list[list[int]] = []

        async def read() -> None:
            async with process.api.stream("calls-count", number, timeout=draw_timeout(process)) as stream:
                async for item in stream:
                    items.append(item)
                    if len(items) == wanted:
                        break

        answer = request.answer = await self.world.ask(process, f"stream {number}", read(), _EXPECTED)
        length = min(wanted, _ITEMS) if answer.is_ok else len(items)
        is_whole = items == [[number, index] for index in range(length)]
        self.world.require(is_whole, "calls: a stream has a gap or a foreign item", f"{number}: {items}")
        if items and not answer.is_ok:
            self.world.reach("calls: a stream broke after some items")

    async def _send_stream(self, process: Process) -> None:
        number, request = self._new(process)

        async def items() -> AsyncIterator[int]:
            for index in range(_ITEMS):
                await asyncio.sleep(request.work_s)
                yield index

        call = process.api.call("calls-collect", number, items=items(), timeout=15.0)
        answer = request.answer = await self.world.ask(process, f"call with items {number}", call, _EXPECTED)
        if answer.is_ok:
            self.world.require(answer.value == [number, *range(_ITEMS)], "calls: a request stream has a gap", answer)

    async def _cast(self, process: Process) -> None:
        first = len(self._requests)
        for _ in range(3):
            number, request = self._new(process)
            cast = process.api.cast("calls-note", [first, number])
            request.answer = await self.world.ask(process, f"cast {number}", cast, _EXPECTED)

    async def unfinished(self, process: Process) -> str:
        if left := self._bursts.unfinished or self._ledger.unfinished():
            return left
        return ", ".join(f"a handler runs in {it.id}" for it in self._running if it.is_alive)

    async def judge(self, process: Process) -> None:
        for cast in self._casts:
            self.world.require(cast.is_acknowledged or len(cast.runs) <= 1, "calls: a cast ran too often", cast)
        for number, request in enumerate(self._requests):
            self._judge_runs(number, request)
        nodes = living_nodes(self.world)
        callees = process.rng.sample(nodes, len(nodes))
        for caller, callee in itertools.chain(zip(nodes, callees, strict=True), [(process, callees[0])]):
            number, _ = self._new(process)
            call = caller.api.call(f"calls-echo@{callee.name}", number, headers={"number": str(number)})
            answer = await self.world.ask(caller, f"call {callee.name} {number}", call, _EXPECTED)
            is_answered = answer.value == f"{number} {callee.id}"
            self.world.require(is_answered, "calls: a node of the healed cluster does not answer", answer)
        await self._judge_selection(process)

    async def _judge_selection(self, process: Process) -> None:
        """Let all clients serve one name. Several of them may share a node, where `match` and `key` must also hold."""
        world = self.world
        clients = [(it, it.api) for it in living(world) if isinstance(it.api, fdn.Client)]
        for number, (server, client) in enumerate(clients):
            serve = functools.partial(client.serve, "calls-shared", _returning(number), version=f"{number + 1}.0")
            await insist(world, server, "serve calls-shared", serve)
        for number in range(len(clients)):
            for match, key in ((f"version={number + 1}.0", None), (None, f"k{number}")):
                calls = (process.api.call("calls-shared", match=match, key=key) for _ in range(3))
                replies = {(await world.ask(process, "call calls-shared", it, _EXPECTED)).value for it in calls}
                is_right = replies == {number} if match else len(replies) == 1
                world.require(is_right, "calls: a match or a key reached another client", (match or key, replies))

    def _judge_runs(self, number: int, request: _Request) -> None:
        world = self.world
        answer = request.answer
        evidence = f"call {number} ran in {[it.id for it in request.runs]}: {answer}"
        world.require(len(request.runs) <= request.runs_max, "calls: a call ran too often", evidence)
        is_in_place = all(request.node in ("", it.name) for it in request.runs)
        world.require(is_in_place, "calls: a call ran on another node than it named", evidence)
        if len(request.runs) > 1:
            world.reach("calls: a retry ran a call twice")
        if world.is_faultless and answer is not None and answer.is_ok:
            world.require(len(request.runs) == 1, "calls: an accepted request did not run once", evidence)
        if answer is None or not request.runs:
            return
        is_denied = isinstance(answer.error, fdn.Error) and answer.error.retryable
        world.require(not is_denied, "calls: a call with a retryable error ran", evidence)
        is_cancelled = answer.error is not None and isinstance(answer.error.__cause__, fdn.Cancelled)
        may_outlast_drain = answer.ended_at - answer.began_at >= DRAIN_S
        is_excused = request.is_late or may_outlast_drain
        world.require(is_excused or not is_cancelled, "calls: a stop cancelled a running call", evidence)
        if answer.outcome is Outcome.UNKNOWN:
            world.reach("calls: a call without an answer ran")


def _returning(number: int) -> Callable[[], int]:
    return lambda: number
