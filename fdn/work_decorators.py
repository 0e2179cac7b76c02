"""The decorators of `fdn.App` for models, tasks, workflows, supervised children and actors.

Each decorator loads its part's checks at its first use, so an app without such work imports none of them.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar, overload

from fdn.declarations import AppContents, is_rerun, missing_name
from fdn.durations import Duration
from fdn.errors import ConfigError
from fdn.handlers.services import valid_name
from fdn.parts import resolve

if TYPE_CHECKING:
    import os

    from fdn.node import Node

__all__ = ("WorkDecorators",)

T = TypeVar("T")
H = TypeVar("H", bound=Callable[..., Any])


class WorkDecorators(AppContents):
    """The base of `fdn.App`, which adds services, subscriptions, streams, timers and lifespans."""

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
            raise missing_name("model", "embed", name)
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
        if twin is not None and twin != model and not is_rerun(twin.target, model.target):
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
            if known is not None and not is_rerun(known.function, function):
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
            kept = [it for it in self.children if it.name != chosen or not is_rerun(it.function, function)]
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
            raise missing_name("actor", "cart", name)
        options = {"idle": idle, "version": version, "migrations": migrations, "match": match, "together": together}

        def declare(target: type[T]) -> type[T]:
            self._check_unused(f"the actor {name!r}")
            kept = [it for it in self.actors if it.name != name or not is_rerun(it.target, target)]
            if any(it.name == name for it in (*kept, *self.services)):
                hint = "give each actor and service its own name"
                raise ConfigError(f"the app {self.name!r} declares {name!r} twice", hint=hint)
            make = resolve("fdn.services.actors.declaration:declare")
            self.actors[:] = [*kept, make(target, name, mailbox_max=mailbox_max, isolated=isolated, **options)]
            return target

        return declare
