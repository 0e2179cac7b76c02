"""The workload of calls, casts and streaming calls: replies match requests, and handlers run as often as promised."""

import asyncio
import dataclasses
import functools
import itertools
from collections.abc import AsyncIterator, Callable
from typing import Any

import fdn
from fdn.values.unfit_arguments import NO_INSTANCE
from tools.sim.cluster.workloads._excuses import is_calm, nodes_of
from tools.sim.cluster.workloads._messages import CLASSES, Message, Messages
from tools.sim.cluster.workloads._runs import insist
from tools.sim.cluster.workloads._traffic import Bursts, LongWork, draw_timeout, living, living_nodes, was_hit
from tools.sim.cluster.world import DRAIN_S, Answer, Process, Workload, World
from tools.sim.history import Outcome

__all__ = ("Calls",)

# A node answers NotFound for a service that only unreachable nodes offer (docs/how-to/call-from-a-script.md).
_EXPECTED = (fdn.NotFound,)
# A client waits this much longer than its timeout for the node's own error.
_GRACE_S = 1.0
_ITEMS = 6


@dataclasses.dataclass(kw_only=True)
class _Request:
    """One call or cast.

    Attributes:
        work_s: The time that the handler takes.
        instance: The name of the node or client that the call addresses, or nothing.
        runs: The processes in which the handler began.
        is_late: True if a handler began in a node that drains.
    """

    caller: Process
    work_s: float
    runs_max: int = 1
    instance: str = ""
    is_refused: bool = False
    is_late: bool = False
    runs: list[Process] = dataclasses.field(default_factory=list)
    answer: Answer[Any] | None = None


class Calls(Workload):
    """A request's payload is its index in the record. Every node and some clients serve, at times with few slots."""

    NAME = "calls"
    RARE = (
        "calls: a retry ran a call twice",
        "calls: a call without an answer ran",
        "calls: a stream broke after some items",
        "calls: a full mailbox refused a call",
        "calls: an addressed client answered after its move",
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._bursts = Bursts(world, self._act, per_s=1.5 if world.is_plain else 2.5)
        self._slots = world.rng.choice((1, 64))
        self._policy = fdn.Policy(retries=2, try_timeout_s=world.rng.choice((0.0, 1.0)))
        self._long = LongWork(world)
        self._ledger = Messages(world, self.NAME)
        self._casts: list[Message] = []
        self._servers: list[Process] = []  # the clients that serve
        self._requests: list[_Request] = []
        self._running: list[Process] = []
        self._last_casts: dict[tuple[Process, int], int] = {}

    def declare(self, app: fdn.App, process: Process) -> None:
        slots: dict[str, Any] = {"concurrency": self._slots, "mailbox_max": self._slots}
        for name, handler in self._handlers(process).items():
            app.service(name, **slots)(handler)

        @app.service("calls-relay")
        async def relay(number: int) -> Any:
            self._note_drain(process, number)
            return await process.api.call("calls-echo", number)

        async def delegate() -> None:
            """Cast under the default timeout of a call, which must not limit the casts."""
            await self._cast_jobs(process)

        app.service("calls-note", concurrency=1)(functools.partial(self._note, process))
        if not self.world.is_plain:
            app.service("calls-job", concurrency=self._slots)(functools.partial(self._job, process))
            app.service("calls-delegate")(delegate)

    def _handlers(self, process: Process) -> dict[str, Callable[..., Any]]:
        """Return the handlers that answer, which are equal on nodes and clients."""

        async def echo(number: int, context: fdn.Context) -> str:
            self._begin(process, number)
            self.world.require(context.headers.get("number") == str(number), "calls: a header is wrong", number)
            await self._work(process, number)
            if self._requests[number].is_refused:
                raise fdn.Conflict(f"refused {number}")
            return f"{number} {process.id}"

        async def count(number: int) -> AsyncIterator[list[int]]:
            self._begin(process, number)
            for index in range(_ITEMS):
                await self._work(process, number)
                yield [number, index]

        async def collect(number: int, items: AsyncIterator[int]) -> list[int]:
            self._begin(process, number)
            return [number, *[item async for item in items]]

        return {"calls-echo": echo, "calls-count": count, "calls-collect": collect}

    async def _note(self, process: Process, first: int, number: int) -> None:
        self._begin(process, number)
        is_in_order = self._last_casts.get((process, first), -1) < number
        self.world.require(is_in_order, "calls: casts of one task overtook each other", f"{number} {process.id}")
        self._last_casts[process, first] = number

    async def _job(self, process: Process, number: int) -> None:
        await self._ledger.handle(process, self._casts[number])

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
        elif any(it.name == process.name for it in self._servers) or self.world.draws(process.rng, 0.5):
            await self._serve(process, process.api)
        await self._ledger.wait_for_receivers()
        await self._bursts.drive(process)

    async def _serve(self, process: Process, client: fdn.Client) -> None:
        """Serve the nodes' names, and one name that no other instance can take over."""
        handlers = self._handlers(process) | {f"calls-job-{process.name}": functools.partial(self._job, process)}
        for name, handler in handlers.items():
            serve = functools.partial(client.serve, name, handler, concurrency=self._slots)
            await insist(self.world, process, f"serve {name}", serve)
        self._ledger.add_receiver(process)
        self._servers.append(process)

    async def _cast_jobs(self, process: Process) -> None:
        """Cast to any node, to one node, or to a client."""
        rng = process.rng
        services = {it.name: f"calls-job@{it.name}" for it in nodes_of(self.world)}
        services |= {it.name: f"calls-job-{it.name}" for it in self._servers}
        target, service = ("", "calls-job") if rng.random() < 0.3 else rng.choice([*services.items()])
        options: dict[str, Any] = {"delivery": rng.choice(CLASSES)}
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
        match process.rng.choice(("plain", "retry", "policy", "node", "client", "relay")):
            case "retry":
                options["retry"] = 2
                request.runs_max = 3
            case "policy":
                # The handler is not idempotent, so a policy repeats only the tries that surely did not run.
                options["policy"] = self._policy
            case "node":
                request.instance = process.rng.choice(nodes_of(self.world)).name
                target += f"@{request.instance}"
            case "client" if self._servers:
                server = process.rng.choice(self._servers)
                request.instance = server.name
                # A name is refused while it also fits a crashed predecessor.
                is_unique = sum(it.name == server.name for it in self.world.processes) == 1
                target += f"@{server.name if is_unique and process.rng.random() < 0.5 else server.api.id}"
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
            server = request.runs[-1]
            if server.name == request.instance and len({*self.world.nodes_used_by(server)}) > 1:
                self.world.reach("calls: an addressed client answered after its move")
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
            is_answered = any(answer.value == f"{number} {it.id}" for it in self._instances_at(callee.name))
            self.world.require(is_answered, "calls: a node of the healed cluster does not answer", answer)
        await self._judge_selection(process)
        await self._judge_casts_to_nobody()

    def _instances_at(self, name: str) -> list[Process]:
        """Return the processes that `@name` may reach. A node stands for its clients too."""
        world = self.world
        return [it for it in world.processes if name in (it.name, *(node.name for node in world.nodes_used_by(it)))]

    async def _judge_casts_to_nobody(self) -> None:
        world = self.world
        for process in living(world):
            if isinstance(client := process.api, fdn.Client):
                # It reports earlier losses: `BadRequest` if a named node has lacked the target.
                earlier = await world.ask(process, "flush", client.flush(), (*_EXPECTED, fdn.BadRequest))
                if isinstance(earlier.error, fdn.BadRequest):
                    is_lacking = self._may_have_lacked(process, earlier.error.message)
                    world.require(is_lacking, "calls: `flush` reported a refusal without a cause", str(earlier.error))
                cast = await world.ask(process, "cast calls-nobody", client.cast("calls-nobody"), _EXPECTED)
                flush = await world.ask(process, "flush", client.flush(), _EXPECTED)
                world.require(not (cast.is_ok and flush.is_ok), "calls: `flush` hid a cast to nobody", process.id)

    def _may_have_lacked(self, sender: Process, reason: str) -> bool:
        """Return whether an error names a node that got a cast of `sender` during the bootstrap, or after a fault."""
        world = self.world
        return any(
            f"a cast to calls-job@{it.target}-" in reason
            and NO_INSTANCE in reason
            and not is_calm(world, it.sent_at, world.now, among=world.processes)
            for it in self._casts
            if it.sender is sender and it.target
        )

    async def _judge_selection(self, process: Process) -> None:
        """Let all clients serve one name. Several of them may share a node, where each choice must also hold."""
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
        for number, (server, client) in enumerate(clients):
            for address in (server.name, client.id):
                caller = process.rng.choice(living(world))
                await self._judge_address(caller, address, number)

    async def _judge_address(self, caller: Process, address: str, number: int) -> None:
        """A client's name and id reach that client, and so does the `instance` of its reply."""
        for _ in range(2):
            call = caller.api.call(f"calls-shared@{address}", returns=fdn.Reply[int])
            answer = await self.world.ask(caller, "call calls-shared", call, _EXPECTED)
            is_right = answer.value is not None and answer.value.value == number
            self.world.require(is_right, "calls: an address missed its client", f"{caller.id} to {address}: {answer}")
            address = answer.value.instance if answer.value else address

    def _judge_runs(self, number: int, request: _Request) -> None:
        world = self.world
        answer = request.answer
        evidence = f"call {number} ran in {[it.id for it in request.runs]}: {answer}"
        world.require(len(request.runs) <= request.runs_max, "calls: a call ran too often", evidence)
        is_in_place = not request.instance or {*request.runs} <= {*self._instances_at(request.instance)}
        world.require(is_in_place, "calls: a call ran on another instance than it named", evidence)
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
