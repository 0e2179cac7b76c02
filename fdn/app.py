"""An app: services, subscriptions, timers and a lifespan, declared before a node exists."""

import contextlib
import inspect
import math
import sys
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any, TypeVar, overload

from fdn.declarations import AppContents, Declared, DeclaredSubscription, DeclaredTimer
from fdn.dry_run import check_service, check_subscription, check_timer
from fdn.durations import Duration, to_seconds
from fdn.errors import ConfigError
from fdn.events.handlers import OrderedBy
from fdn.events.subscriptions import policy_of
from fdn.handlers.pools import handler_pool, mark_service, service_pool
from fdn.handlers.services import valid_name
from fdn.messages.rerun_pauses import subscription_retries, valid_retries
from fdn.messages.subjects import valid_pattern, valid_queue
from fdn.parts import resolve
from fdn.registry.check import Looking, checks_of
from fdn.registry.description import Description
from fdn.runtime.schedule import Interval, Schedule
from fdn.settings.streams import checked_stream

if TYPE_CHECKING:
    import os

    from fdn.node import Node
    from fdn.services.streams.consumers.moments import Moment

__all__ = ("App", "Declared", "DeclaredSubscription", "DeclaredTimer", "Lifespan")

T = TypeVar("T")
H = TypeVar("H", bound=Callable[..., Any])
Lifespan = Callable[["Node"], AbstractAsyncContextManager[Any]]
L = TypeVar("L", bound=Callable[["Node"], AbstractAsyncContextManager[Any] | AsyncIterator[Any]])


class App(AppContents):
    """A group of services, subscriptions, timers and lifespans.

    Run it with `fdn.Node(app)`, `app.run()` or `fdn run MODULE:APP`.

    A decorator raises `ConfigError` if its declaration cannot work, or if a node already runs with this app. In a
    notebook, running a cell again replaces its services, subscriptions and timers.

    Args:
        name: A human-readable name.
        observers: See every message of a node with this app begin and end.
        interceptors: Middleware around every send and handler of the node, including other apps. The node's own
            interceptors are outermost, then each app's in order.

    Attributes:
        name: The app's name.
        services: The declared services.
        subscriptions: The declared subscriptions.
        streams: The declared durable streams, by name.
        timers: The declared timers.
        tasks: The declared tasks, by name.
        models: The declared models and votes.
        children: The declared functions that supervisors can start.
        actors: The declared actor classes.
        lifespans: The declared lifespans.
        interceptors: The app's interceptors.
        observers: The app's observers.
    """

    def service(
        self,
        name: str,
        *,
        version: str = "",
        capabilities: Collection[str] = (),
        concurrency: int | None = None,
        mailbox_max: int | None = None,
        threads: int = 0,
        labels: Mapping[str, str] | None = None,
        weight: int = 1,
        endpoint: str = "",
        checks: Sequence[Looking] = (),
        retries: int = 0,
        processes: int | str = 0,
        memory: int | str | None = None,
        recycle_after: int | None = None,
        timeout: Duration | None = None,
    ) -> Callable[[T], T]:
        """Declare a service. Callers reach a class's public methods as `name.method`, and a function as `name`.

        The return value is the reply. An `async def` runs on worker tasks. A plain `def` runs on the event loop; set
        `threads` if it blocks, and `processes` if it computes.

        Args:
            name: Dotted name, unique on the node.
            version: The version of the service.
            capabilities: Capabilities that callers can select with `match`.
            concurrency: The maximum number of concurrent calls. None uses `calls.concurrency`.
            mailbox_max: The maximum number of waiting calls. Further calls fail with `Overloaded`. None uses
                `calls.mailbox_max`.
            threads: The number of threads for plain `def` handlers.
            labels: Labels that callers can select with `match`, such as `{"zone": "eu"}`.
            weight: The load balancing weight, from 1 to 1000.
            endpoint: The service's own `host:port`, for consumers outside fdn.
            checks: Health checks, as `fdn.Check` objects, strings or functions.
            retries: How often the handler of a cast runs again after it has raised. Calls use their caller's `retry`.
            processes: The number of worker processes that run the handlers, or "auto" for one on each core. Each
                process has its own instance of a class. See docs/how-to/use-all-cores.md.
            memory: The limit of a worker process's memory, such as "512MiB". A call beyond it raises `WorkerDied`.
            recycle_after: The number of calls after which a worker process is replaced.
            timeout: The time limit of a call in a worker process. A call beyond it raises `WorkerTimeout`.

        Raises:
            ConfigError: The name is invalid or reserved, or an option is invalid.
        """
        if not isinstance(name, str):
            raise _bare("service", "hello", name)
        valid_name(name)
        description = Description(name, labels or {}, weight, endpoint)
        looking = checks_of(name, checks)
        pool = service_pool(name, processes, threads, timeout, memory, recycle_after)

        def declare(target: T) -> T:
            valid_retries(retries, target)
            can = tuple(capabilities)
            service = Declared(
                name, target, version, can, concurrency, mailbox_max, threads, description, looking, retries, pool
            )
            self._check_unused(f"the service {name!r}", f"serve it with node.serve({name!r}, ...)")
            check_service(service)
            kept = [it for it in self.services if it.name != name or not _is_rerun(it.target, target)]
            if any(it.name == name for it in kept):
                raise ConfigError(
                    f"the app {self.name!r} declares the service {name!r} twice", hint="give each service its own name"
                )
            self.services[:] = [*kept, service]
            mark_service(target, name)
            return target

        return declare

    def subscribe(
        self,
        pattern: str,
        *,
        queue: str = "",
        policy: str = "wait",
        queue_max: int | None = None,
        concurrency: int = 1,
        ordered_by: OrderedBy | None = None,
        retries: int | None = None,
        durable: str = "",
        since: "Moment | None" = None,
        backoff: Duration | None = None,
        processes: int | str = 0,
        threads: int = 0,
        memory: int | str | None = None,
        recycle_after: int | None = None,
        handler_timeout: Duration | None = None,
    ) -> Callable[[H], H]:
        """Declare a handler for the events of a subject or pattern. `fdn.Node.subscribe` describes the options.

        The handler's annotation gives the payload type. `fdn.Context.target` holds the subject. With `durable`, the
        node starts even if the stream does not exist yet; the subscription logs a warning and waits.

        Raises:
            ConfigError: The pattern, the consumer group or the policy is invalid.
        """
        if not isinstance(pattern, str):
            raise _bare("subscribe", "orders.*", pattern)
        valid_pattern(pattern)
        valid_queue(queue)
        policy_of(policy)

        def declare(handler: H) -> H:
            count = subscription_retries(retries, handler, durable)
            is_durable = durable or since is not None or backoff is not None
            durability = {"durable": durable, "since": since, "backoff": backoff} if is_durable else None
            pool = handler_pool(pattern, handler, processes, threads, handler_timeout, memory, recycle_after)
            at_once = pool.size if pool and concurrency == 1 else concurrency
            wish = DeclaredSubscription(
                pattern, handler, queue, policy, queue_max, at_once, ordered_by, count, durability, pool
            )
            self._check_unused(f"the handler of {pattern}", f"call node.subscribe({pattern!r}, handler)")
            check_subscription(wish)
            kept = [it for it in self.subscriptions if it.pattern != pattern or not _is_rerun(it.handler, handler)]
            self.subscriptions[:] = [*kept, wish]
            return handler

        return declare

    def stream(
        self,
        name: str,
        subjects: str | Sequence[str],
        *,
        copies: int | None = None,
        keep: Duration | None = None,
        events_max: int | None = None,
        bytes_max: int | str | None = None,
        dedup_window: Duration | None = None,
    ) -> None:
        """Declare a durable stream. `fdn.StreamSettings` describes the options.

        A node with this app creates or updates the stream when it starts. It stores each event of these subjects, or
        raises an error. `[streams.NAME]` in the node's settings overrides this declaration.

        Raises:
            ConfigError: A value is invalid, or the app declares the stream twice.
        """
        options = {
            "copies": copies,
            "keep": keep,
            "events_max": events_max,
            "bytes_max": bytes_max,
            "dedup_window": dedup_window,
        }
        stream = checked_stream(
            name, {"subjects": subjects} | {key: it for key, it in options.items() if it is not None}
        )
        self._check_unused(f"the stream {name}", "call node.streams.create")
        if self.streams.setdefault(name, stream) != stream:
            raise ConfigError(f"the app {self.name!r} declares the stream {name} twice", hint="keep one declaration")

    def every(
        self,
        period: Duration | None = None,
        *,
        cron: str = "",
        timezone: str = "UTC",
        jitter: Duration = 0.0,
        at_once: bool = False,
        singleton: bool = False,
        catch_up: bool = True,
    ) -> Callable[[H], H]:
        """Declare a periodic timer that runs on every node with this app.

        The function may take `fdn.Node` and `fdn.Context` by annotation. A plain `def` runs on the event loop, and must
        not block. Runs never overlap: an overlapping run is skipped and counted. An exception is logged and counted,
        and the schedule continues. A stopping node finishes the current run within `drain_timeout_s`.

        Args:
            period: The duration between two starts. The first run follows one period after the node's start.
            cron: A five-field cron expression instead of `period`, such as `*/5 * * * *`.
            timezone: The time zone of `cron`, such as `Europe/Berlin`.
            jitter: The maximum random delay of each run.
            at_once: Also run when the node starts.
            singleton: Run on exactly one node, which `fdn election ls` shows. A successor takes over
                `consensus.session_ttl_s` after a failure. Losing the majority cancels the current run.
            catch_up: With `singleton`, make up a run that an outage prevented or interrupted, once.

        Raises:
            ConfigError: `period`, `cron`, `timezone` or `jitter` is invalid.
        """
        if singleton and at_once:
            raise ConfigError("at_once=True with singleton=True: no node leads at the start", hint="leave out at_once")
        if (period is None) == (not cron):
            raise ConfigError(
                f"every(period={period!r}, cron={cron!r}): expected one of the two", hint='such as @app.every("30s")'
            )
        schedule: Schedule
        if period is None:
            from fdn.runtime.cron import Cron  # here, because few apps need what it imports

            schedule = Cron(cron, timezone)
        else:
            if timezone != "UTC":
                raise ConfigError(f"timezone={timezone!r} is for cron; a period has none", hint="leave it out")
            schedule = Interval(to_seconds("period", period, error=ConfigError, longest=None))
        jitter_s = to_seconds("jitter", jitter, error=ConfigError, longest=None, required=True)
        if not 0 <= jitter_s < math.inf or (isinstance(schedule, Interval) and jitter_s >= schedule.period_s):
            raise ConfigError(f"jitter={jitter!r}: expected 0 or more, and less than the period of {period!r}")

        def declare(handler: H) -> H:
            name = str(getattr(handler, "__qualname__", handler))
            timer = DeclaredTimer(name, handler, schedule, jitter_s, at_once, singleton, catch_up)
            self._check_unused(f"the timer {name}")
            check_timer(timer)
            self.timers[:] = [*(it for it in self.timers if not _is_rerun(it.handler, handler)), timer]
            return handler

        return declare

    def model(
        self,
        name: str,
        *,
        weights: "str | os.PathLike[str] | None" = None,
        files: str | Sequence[str] = (),
        batch_tokens: int = 4096,
        batch_max: int | None = None,
        padding: float | str = 0.05,
        replicas: int | tuple[int, int | None] = (0, None),
        idle: Duration | None = "10m",
        version: str = "",
        share: "float | str | Callable[[Node], float | str] | None" = None,
        fallback: str = "",
    ) -> Callable[[T], T]:
        """Declare a model: a class with `load(weights)` and `run(inputs)`. Callers pass one input to `name`.

        `run` takes a list of inputs, and returns one result for each. A `run` that is a generator yields one item for
        each input at every step, and callers use `stream`. The optional `size(input)` returns an input's tokens, and
        the optional `unload()` releases resources.

        Args:
            name: The dotted name that callers use.
            weights: A file, a folder, or a repository of the model hub, such as `hf:Xenova/all-MiniLM-L6-v2@main`.
                `load` gets the local path.
            files: Patterns of the files to take from `weights`, such as `onnx/model.onnx`. Empty takes all files.
            batch_tokens: The limit for a batch's count times its longest input. A longer input runs alone.
            batch_max: The limit for a batch's count. None sets no limit.
            padding: The share of a batch that may be padding. 1 lets inputs of any length share a batch.
            replicas: The number of nodes that hold the model, or a pair of the fewest and the most.
            idle: The time without a call after which a replica unloads. None keeps it loaded.
            version: The model's version. Several versions can run at once.
            share: This version's share of the calls, such as `0.1` or `"10%"`, or a function of the node that returns
                it. Versions without a share divide the rest.
            fallback: A model or service that answers when this model fails.

        Raises:
            ConfigError: The class or an option is invalid.
        """
        if not isinstance(name, str):
            raise _bare("model", "embed", name)
        valid_name(name)

        def declare(target: T) -> T:
            model = resolve("fdn.services.models.declaration:declare_model")(
                name,
                target,
                weights=weights,
                files=files,
                batch_tokens=batch_tokens,
                batch_max=batch_max,
                padding=padding,
                replicas=replicas,
                idle=idle,
                version=version,
                share=share,
                fallback=fallback,
            )
            self._add_model(model)
            return target

        return declare

    def vote(
        self, name: str, models: Sequence[str], *, quorum: int | None = None, by: Callable[[Any], Any] | None = None
    ) -> None:
        """Declare a service that puts each question to several models or services at once.

        A call returns a map with `answer`, `votes`, `answers` and `errors` as soon as `quorum` answers are equal. It
        raises `Conflict` if no answer reaches the quorum.

        Args:
            name: The dotted name that callers use.
            models: The names of the voters.
            quorum: The number of equal answers that decides. None means a majority.
            by: Returns the part of an answer that is compared, such as its label. None compares whole answers.

        Raises:
            ConfigError: An argument is invalid.
        """
        self._add_model(resolve("fdn.services.models.declaration:declare_vote")(valid_name(name), models, quorum, by))

    def _add_model(self, model: Any) -> None:
        self._check_unused(f"the model {model.name!r}")
        twin = next((it for it in self.models if (it.name, it.version) == (model.name, model.version)), None)
        if twin is not None and twin != model and not _is_rerun(twin.target, model.target):
            raise ConfigError(
                f"the app {self.name!r} declares the model {model.name!r} twice",
                hint="give each declaration its own name, or its own version=",
            )
        self.models[:] = [*(it for it in self.models if it is not twin), model]

    @overload
    def task(self, function: H, /) -> H: ...
    @overload
    def task(
        self,
        /,
        *,
        name: str = "",
        retries: int = 0,
        backoff: Duration = "1s",
        backoff_max: Duration = "1h",
        no_retry: type[BaseException] | Sequence[type[BaseException]] = (),
        timeout: Duration | None = None,
        priority: int = 0,
        concurrency: int | None = None,
        per: str = "",
        rate: str | float | None = None,
        keep: Duration = "1d",
        slots: int | None = None,
        threads: int = 0,
        processes: int | str = 0,
        memory: int | str | None = None,
        recycle_after: int | None = None,
        cron: str = "",
        timezone: str = "UTC",
        every: Duration | None = None,
    ) -> Callable[[H], H]: ...
    def task(self, function: Any = None, /, **options: Any) -> Any:
        """Declare a task: a function whose calls `submit` stores until some node with this app has run them.

        A task runs at least once, and one result is stored. An `async def` runs on the event loop, and a plain `def` on
        a thread. The function may take `fdn.TaskContext`, `fdn.Context` and `fdn.Node` by annotation. The decorator
        returns the function, which stays callable.

        Args:
            function: The function, when the decorator has no parentheses.
            **options: `name` is the cluster-wide name, by default the function's. `retries` is the number of further
                runs after an exception. `backoff` is the first pause, which doubles up to `backoff_max`. `no_retry`
                lists the exceptions that fail the task at once. `timeout` ends a run; a thread ends only when it next
                runs Python code. `priority` is the default of `submit`. `concurrency` limits the running tasks in the
                whole cluster, for each value of the parameter `per` if that is set. `rate` limits their starts, such
                as `"50/s"`, and spaces them evenly. `keep` is the time for which a finished task is stored. `slots`,
                `threads` or `processes` is the number of runs at once on one node; `processes` uses worker processes,
                with the limits `memory` and `recycle_after`. `cron` with `timezone`, or `every`, submits the task on a
                schedule. Scheduled runs never overlap, and missed runs are made up by one run.

        Raises:
            ConfigError: An option is invalid, or the app declares the name twice.
        """
        return self._declare_task("define_task", function, options)

    @overload
    def workflow(self, function: H, /) -> H: ...
    @overload
    def workflow(
        self,
        /,
        *,
        name: str = "",
        priority: int = 0,
        concurrency: int | None = None,
        per: str = "",
        keep: Duration = "1d",
        slots: int | None = None,
        cron: str = "",
        timezone: str = "UTC",
        every: Duration | None = None,
    ) -> Callable[[H], H]: ...
    def workflow(self, function: Any = None, /, **options: Any) -> Any:
        """Declare a workflow: a task whose finished steps never run again. It is an `async def` that takes `fdn.Flow`.

        Args:
            function: The function, when the decorator has no parentheses.
            **options: The options of `task` with these names. A waiting workflow frees its slot, and keeps its share of
                `concurrency` only with `per`.

        Raises:
            ConfigError: An option is invalid, or the app declares the name twice.
        """
        return self._declare_task("define_workflow", function, options)

    def _declare_task(self, definer: str, function: Any, options: dict[str, Any]) -> Any:
        def declare(function: H) -> H:
            task = resolve(f"fdn.services.tasks.definition:{definer}")(function, **options)
            self._check_unused(f"the task {task.name}")
            known = self.tasks.get(task.name)
            if known is not None and not _is_rerun(known.function, function):
                raise ConfigError(
                    f"the app {self.name!r} declares the task {task.name!r} twice", hint="give one of them a name="
                )
            self.tasks[task.name] = task
            return function

        return declare if function is None else declare(function)

    @overload
    def child(self, function: H, /) -> H: ...
    @overload
    def child(self, name: str = "", /, *, isolated: bool = False) -> Callable[[H], H]: ...
    def child(self, name: "str | H" = "", /, *, isolated: bool = False) -> "H | Callable[[H], H]":
        """Register a long-running function, which `spawn` and supervisors can start on this app's nodes.

        A parameter of the type `fdn.ChildContext` or `fdn.Node` is supplied.

        Args:
            name: The cluster-wide name, which no service may have. The default is the function's name.
            isolated: Run each child in a worker process of its own. A plain `def` always gets one.

        Raises:
            ConfigError: The function cannot be a child, or the name is taken.
        """

        def declare(function: H) -> H:
            chosen = name if isinstance(name, str) and name else function.__name__
            self._check_unused(f"the child {chosen!r}")
            kept = [it for it in self.children if it.name != chosen or not _is_rerun(it.function, function)]
            if any(it.name == chosen for it in (*kept, *self.services)):
                hint = "give each child and service its own name"
                raise ConfigError(f"the app {self.name!r} declares {chosen!r} twice", hint=hint)
            make = resolve("fdn.services.supervision.declaration:declare_child")
            self.children[:] = [*kept, make(function, chosen, isolated=isolated)]
            return function

        return declare if isinstance(name, str) else declare(name)

    def actor(
        self,
        name: str,
        *,
        idle: Duration | None = "10m",
        version: int = 1,
        migrations: Mapping[int, Callable[[Any], Any]] | None = None,
        match: str = "",
        together: Callable[[str], object] | None = None,
        mailbox_max: int | None = None,
        isolated: bool = False,
    ) -> Callable[[type[T]], type[T]]:
        """Declare an actor class. Each key has one object in the cluster, which runs one call at a time.

        `node.actor(CLASS, key)` calls the public methods. The attribute `state`, if the class annotates it, is saved
        before each reply. An attribute or parameter of the type `fdn.ActorContext` or `fdn.Node` is supplied.

        Args:
            name: Dotted name. It is also the name of the service that callers reach.
            idle: The time without a call after which an actor leaves memory. None keeps it there.
            version: The version of the state. A node never gets an actor that a higher version has saved.
            migrations: For an old version, a function that turns its state into the next version's, as plain values.
            match: Selects nodes by their tags, such as `gpu & !spot & zone=eu?`. `?` marks a preference.
            together: Returns the group of a key. Actors of one group, of any class, run on one node.
            mailbox_max: The maximum number of one actor's unanswered calls. None uses `actors.mailbox_max`.
            isolated: Give each actor a worker process of its own.

        Raises:
            ConfigError: The class or an option is invalid, or the name is taken.
        """
        if not isinstance(name, str):
            raise _bare("actor", "cart", name)
        options = {"idle": idle, "version": version, "migrations": migrations, "match": match, "together": together}

        def declare(target: type[T]) -> type[T]:
            self._check_unused(f"the actor {name!r}")
            kept = [it for it in self.actors if it.name != name or not _is_rerun(it.target, target)]
            if any(it.name == name for it in (*kept, *self.services)):
                hint = "give each actor and service its own name"
                raise ConfigError(f"the app {self.name!r} declares {name!r} twice", hint=hint)
            make = resolve("fdn.services.actors.declaration:declare")
            self.actors[:] = [*kept, make(target, name, mailbox_max=mailbox_max, isolated=isolated, **options)]
            return target

        return declare

    def lifespan(self, function: L) -> L:
        """Declare set-up and tear-down code: an async generator function with one `yield`.

        ```python
        @app.lifespan
        async def lifespan(node: fdn.Node) -> AsyncIterator[None]:
            async with database() as app.database:
                yield
        ```

        Set-up runs after the node joins and before it offers its services. An exception there aborts the start.
        Tear-down runs after the node drains.

        Lifespans start in declaration order, and end in reverse. They share one task, so task groups and timeouts may
        enclose the `yield`. A `contextlib.asynccontextmanager` function works too.

        Raises:
            ConfigError: `function` is a coroutine function or a plain generator, or does not take the node.
        """
        if inspect.iscoroutinefunction(function):
            raise ConfigError(
                f"lifespan {function.__qualname__} has no yield",
                hint="add a yield; the code after it runs when the node stops",
            )
        if inspect.isgeneratorfunction(function):
            raise ConfigError(f"lifespan {function.__qualname__} is a plain `def`", hint="write `async def`")
        with contextlib.suppress(ValueError, NameError):  # a C function, or a deferred annotation that is undefined
            signature = inspect.signature(function)
            try:
                signature.bind(None)
            except TypeError:
                raise ConfigError(
                    f"lifespan {function.__qualname__} takes {signature}", hint="expected one argument, the node"
                ) from None
        self._check_unused("a lifespan")
        is_generator = inspect.isasyncgenfunction(function)
        self.lifespans.append(contextlib.asynccontextmanager(function) if is_generator else function)  # type: ignore[arg-type]
        return function

    def run(self, **settings: Any) -> None:
        """Run a node with this app until Ctrl-C or SIGTERM. The first signal drains; the second exits at once.

        Args:
            **settings: The keyword arguments of `fdn.Node`.

        Raises:
            SystemExit: The node could not start. The error is printed, and its code is the exit status.
        """
        from fdn.running import run  # here, so that declaring an app does not import the node

        run(self, **settings)

    def _check_unused(self, what: str, instead: str = "") -> None:
        if nodes := self._running_nodes():
            raise ConfigError(
                f"{what} is declared too late: node {nodes[0]} has already started with the app {self.name!r}",
                hint="declare it before the start, or stop that node first" + (instead and f", or {instead}"),
            )


def _is_rerun(old: Any, new: Any) -> bool:
    """Return whether `new` redefines `old` at the top level of a notebook or an interactive session."""
    if old is new or not all(inspect.isclass(it) or inspect.isfunction(it) for it in (old, new)):
        return False
    one, other = (getattr(inspect.unwrap(it), "__code__", None) for it in (old, new))
    if one and one is other:
        return False  # two turns of a loop
    if one and other and one.co_filename == other.co_filename and one.co_firstlineno != other.co_firstlineno:
        return False  # two functions of one cell
    name, is_interactive = new.__qualname__, not hasattr(sys.modules.get(new.__module__), "__file__")
    return (
        is_interactive
        and (old.__module__, old.__qualname__) == (new.__module__, name)
        and name != "_"
        and "<" not in name
    )


def _bare(decorator: str, example: str, given: object) -> ConfigError:
    """What to say of `@app.service` without a name, which hands over the function in its place."""
    return ConfigError(f"App.{decorator}({given!r}): expected a string", hint=f'such as @app.{decorator}("{example}")')
