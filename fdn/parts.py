"""The table of a node's parts: the features that plug into its kernel, such as consensus, tasks and streams.

Each entry is plain data that names its code with `module:name` strings, so a part is imported only at its first use.
The node, the clients, the command line, the settings and the access checks all read this table.
`CONTRIBUTING.md` describes how to add a part. This module is not public API.
"""

import functools
import importlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

if TYPE_CHECKING:
    from fdn.system_requests.typed import Request

__all__ = (
    "ADMIN",
    "DATA_REQUESTS",
    "DURABLE_PREFIX",
    "FREE",
    "MEMBERS",
    "MEMBERS_ONLY",
    "PARTS",
    "TASK_PREFIX",
    "TASK_WORKER",
    "PartOf",
    "Permission",
    "Requests",
    "resolve",
    "typed_request",
)


class Permission(NamedTuple):
    """The permission that a system request needs in a cluster with keys.

    Attributes:
        act: The action, one of `fdn.keys.rules.ACTS`. Empty admits every authorised key.
        subject: The resource of the action. `{field}` inserts a field of the payload, and `<name>` selects a function
            in `fdn.keys.request_permissions` that reads the subject from the payload. Empty means the request's name
            without `fdn.`.
    """

    act: str
    subject: str = ""


class Requests(Mapping[str, Permission]):
    """A part's typed requests, as a lazy map from request name to permission.

    The requests are the subclasses of `fdn.system_requests.typed.Request` in the `__all__` of `module`. The first
    request whose name begins with `prefix` imports that module.
    """

    def __init__(self, prefix: str, module: str) -> None:
        self.prefix, self.module = prefix, module

    @functools.cached_property
    def kinds(self) -> "dict[str, type[Request[Any]]]":
        """The classes by request name."""
        module = importlib.import_module(self.module)
        offered = (getattr(module, name) for name in module.__all__)
        return {kind.NAME: kind for kind in offered if hasattr(kind, "PERMISSION")}

    def __getitem__(self, name: str) -> Permission:
        return self.kinds[name].PERMISSION

    def __iter__(self) -> Iterator[str]:
        return iter(self.kinds)

    def __len__(self) -> int:
        return len(self.kinds)


class PartOf(NamedTuple):
    """The declaration of one part.

    Attributes:
        name: The part's key in stats, drain reports and the gossiped record.
        transient_bytes_max: Further bytes that the part may gossip until a change has taken effect.
        module: The part's subclass of `fdn.runtime.parts.part.Part`, as `module:Class`.
        plane: The loop that the part runs on: "data" is the user's loop, "control" is the control plane's.
        needed: Gets the `fdn.assembly.kernel.Kernel`, and returns whether the part starts with the node.
        needed_to_leave: Gets the kernel, and returns whether a stopping node starts the part, to call `Part.leave`.
        settings: Keys of `Settings` that configure the part. A `module:Class` entry adds the section `name`.
        commands: Subcommands of `fdn`: name to module and one line of help.
        subcommands: Modules that add subcommands to another part's command, by that command's name.
        decorators: Methods of `fdn.App`, each a `module:function` that takes the app first.
        declared: Gets an app, and returns the declarations that the node passes to `Part.declare`.
        declares_classes: Whether `Part.declare` must wait until the node has read the cluster's configuration.
        validate: A `module:function` that `fdn config validate` calls with `Settings`, if the section `name` is set.
        durable_options: A `module:function` that checks the arguments of a durable `@app.subscribe` at the decorator.
        page: The module with the dashboard's `FEEDS` and `ACTIONS`. The browser's modules lie in `static/` beside it.
        readings: A `module:function` that turns the part's `stats()` into metric readings.
        requests: The part's `Requests`, or the names of untyped requests, each with its permission.
        handle: Attributes and methods to add to nodes and clients, each a `module:name` that takes an
            `fdn.system_requests.typed.Port` first. A class becomes an attribute, and a function becomes a method.
        routes: HTTP paths, each with the role that it requires. A path that ends with `/` is a prefix.
        protocols: Names of the part's messages between control planes.
        record_bytes_max: Bytes reserved for the part in the node's gossiped record.
        drains_before: The kernel's drain stage that waits for this part. Empty means that the part does not drain.
        owns: Packages and modules of the part. Empty means the package of `module`.
        exports: The part's interface: the modules, and the single names in modules, that other parts may import.
        audited: Untyped requests that are written to the audit log also when they are allowed.
        follows_members: Whether the part starts as soon as another member's gossiped record contains this part.
        rows: NAME, if the part stores metadata records under `fdn.NAME/` in the key-value store. A request that changes
            them needs the permission `admin rows.NAME`.
        stores: Patterns of the part's files in the data directory. Such a part implements `hand_over`,
            `is_safe_to_stop` and `problems`.
        history: Patterns of the part's files that describe only this node's past, and need not outlive the node.
        backup: The subclass of `fdn.runtime.parts.backup_hooks.PartBackup`, as `module:Class`.
        no_backup: Why a part that has `stores`, `rows` or a table in the partitions needs no `backup`.
    """

    name: str
    module: str
    plane: Literal["data", "control"] = "data"
    needed: Callable[[Any], object] = lambda kernel: False
    settings: tuple[str, ...] = ()
    commands: Mapping[str, tuple[str, str]] = {}
    subcommands: Mapping[str, str] = {}
    decorators: Mapping[str, str] = {}
    declared: Callable[[Any], Iterable[Any]] = lambda app: ()
    declares_classes: bool = False
    validate: str = ""
    durable_options: str = ""
    page: str = ""
    readings: str = ""
    requests: Mapping[str, Permission] = {}
    handle: Mapping[str, str] = {}
    routes: Mapping[str, Literal["public", "reader", "operator"]] = {}
    protocols: tuple[str, ...] = ()
    record_bytes_max: int = 0
    drains_before: Literal["", "calls", "clients", "events", "deliveries", "sends"] = ""
    owns: tuple[str, ...] = ()
    exports: tuple[str, ...] = ()
    audited: tuple[str, ...] = ()
    follows_members: bool = False
    rows: str = ""
    stores: tuple[str, ...] = ()
    history: tuple[str, ...] = ()
    backup: str = ""
    no_backup: str = ""
    transient_bytes_max: int = 0
    needed_to_leave: Callable[[Any], object] = lambda kernel: False


def resolve(reference: str) -> Any:
    """Import and return the object that a `module:name` reference names."""
    module, _, name = reference.partition(":")
    return getattr(importlib.import_module(module), name)


def typed_request(name: str) -> "tuple[PartOf, type[Request[Any]]] | None":
    """Return the part and the class of a typed request, or None."""
    for part in PARTS:
        requests = part.requests
        if isinstance(requests, Requests) and name.startswith(requests.prefix) and name in requests.kinds:
            return part, requests.kinds[name]
    return None


def _has_counts_to_hand_over(kernel: Any) -> bool:
    """Return whether the program has used metrics or messages, and another member serves. It imports nothing."""
    # A simulation's traffic must not depend on its metrics, unless the test queries them.
    if kernel.host.loop is kernel.loop:
        return False
    if not any(it.reachable and it.state == "serving" and not it.me for it in kernel.view().members.values()):
        return False
    return hasattr(kernel.node, "_metrics") or any(not it.target.startswith("fdn.") for it in kernel.recorder.meters())


def _each(prefix: str, names: str, permission: Permission) -> dict[str, Permission]:
    """Map each of the space-separated request names under `prefix` to one permission."""
    return {f"{prefix}.{name}": permission for name in names.split()}


FREE: Final = Permission("")
MEMBERS: Final = Permission("", "<member>")  # admits every member, even one that the rules deny, and no client
ADMIN: Final = Permission("admin")
# Prefixes of system services that no node forwards for a client, because that would bypass a permission check.
MEMBERS_ONLY: Final = ("fdn.replica.",)
# The part `client_workers` accepts these from a client on the `data` channel: SUBSCRIBE messages with these two
# prefixes, and the requests that carry large values.
TASK_PREFIX: Final = "fdn.task."
DURABLE_PREFIX: Final = "fdn.durable."
DATA_REQUESTS: Final = frozenset(("fdn.task.submit", "fdn.task.get"))
TASK_WORKER: Final = "fdn.services.client_workers.python_worker:TaskWorker"  # for `Client.work`

# Parts close in reverse order. List a part after the parts that it uses.
PARTS: Final = [
    PartOf(
        "journal",
        "fdn.services.journal.part:JournalPart",
        plane="control",
        needed=lambda kernel: kernel.settings.data_dir and kernel.host.loop is not kernel.loop,
        settings=("fdn.settings.journal:JournalSettings",),
        commands={
            "journal": ("fdn.services.journal.commands", "List what changed in the cluster, with cause and actor.")
        },
        requests={"fdn.journal.read": ADMIN},
        history=("journal.*",),
        exports=("fdn.services.journal.merging",),
    ),
    PartOf(
        "consensus",
        "fdn.coordination.part:ConsensusPart",
        plane="control",
        needed=lambda kernel: kernel.identity.has_log or kernel.settings.expect,
        settings=("expect", "consensus"),
        commands={
            "kv": ("fdn.cli.kv", "Read and write the cluster's key-value store."),
            "raft": ("fdn.cli.raft", "Inspect and manage consensus: leader, voters and learners."),
            "lock": ("fdn.cli.lock", "Run commands under a distributed lock."),
            "semaphore": ("fdn.cli.semaphore", "Limit concurrent commands with a distributed semaphore."),
            "election": ("fdn.cli.election", "Run a command under leader election, and show the leader."),
            "barrier": ("fdn.cli.barrier", "Synchronise scripts on several machines with a barrier."),
            "queue": ("fdn.cli.queue", "Add items to job queues, and run a command for each."),
        },
        requests={
            "fdn.kv.get": Permission("read", "<key>"),
            "fdn.kv.watch": Permission("read", "<prefix>"),
            "fdn.kv.txn": Permission("write", "<transaction>"),
            **_each("fdn.session", "open renew close", Permission("hold", "<session>")),
            **_each(
                "fdn.line", "enter wait leave withdraw postpone tell push resize look", Permission("hold", "<claim>")
            ),
            **_each("fdn.raft", "change digest peers snapshot status transfer", ADMIN),
        },
        protocols=("fdn.raft", "fdn.consensus", "fdn.detour", "fdn.acknowledged"),
        stores=("consensus*",),
        backup="fdn.coordination.backup:ConsensusBackup",
        exports=(
            "fdn.coordination.backup",
            "fdn.coordination.key_value.counter",
            "fdn.coordination.key_value.results.PLAIN_TYPES",
            "fdn.coordination.locks.claim_ages",
            "fdn.coordination.locks.claims",
            "fdn.coordination.locks.claim_ticket",
            "fdn.coordination.locks.fenced_lease",
            "fdn.coordination.locks.lease",
            "fdn.coordination.key_value.watch_cursor",
            "fdn.coordination.key_value.metadata_store",
            "fdn.coordination.key_value.paging",
            "fdn.coordination.key_value.kv",
            "fdn.coordination.locks.singleton_timer",
        ),
    ),
    PartOf(
        "leaderless",
        "fdn.coordination.leaderless.part:LeaderlessPart",
        plane="control",
        needed=lambda kernel: kernel.identity.has_copies,
        settings=("replicas",),
        commands={"quorum": ("fdn.cli.quorum", "Read and write leaderless registers with quorums.")},
        requests={
            **_each("fdn", "quorum.read eventual.read", Permission("read", "<object>")),
            **_each("fdn", "quorum.write eventual.change", Permission("write", "<object>")),
            **_each("fdn", "quorum.load quorum.store eventual.root eventual.store", ADMIN),
        },
        stores=("copies.*",),
        backup="fdn.coordination.leaderless.backup:LeaderlessBackup",
        protocols=("fdn.eventual",),
        owns=("fdn.coordination.leaderless", "fdn.coordination.eventual", "fdn.coordination.quorum"),
    ),
    PartOf(
        "federation",
        "fdn.services.federation.part:Federation",
        needed=lambda kernel: kernel.settings.federation,
        settings=("federation",),
        commands={
            "federation": (
                "fdn.services.federation.commands",
                "Link this cluster to other clusters, and show the links' state.",
            ),
        },
        requests={"fdn.federation.exports": FREE, **_each("fdn.federation", "ls set unlink", ADMIN)},
    ),
    PartOf(
        "streaming",
        "fdn.services.streams.part:StreamsPart",
        needed=lambda kernel: (
            kernel.settings.streams or (kernel.identity.folder and (kernel.identity.folder / "streams.db").exists())
        ),
        settings=("streams", "fdn.services.log.settings:StreamingSettings"),
        requests=Requests("fdn.stream.", "fdn.services.streams.requests"),
        record_bytes_max=33,
        transient_bytes_max=4096,
        handle={"streams": "fdn.services.streams.api:StreamAdmin"},
        rows="streams",
        stores=("streams.*",),
        backup="fdn.services.streams.backup:StreamsBackup",
    ),
    PartOf(
        "consumers",
        "fdn.services.streams.consumers.part:ConsumersPart",
        settings=("fdn.services.streams.consumers.settings:ConsumerSettings",),
        durable_options="fdn.services.streams.consumers.options:durable_options",
        declared=lambda app: [it for it in app.subscriptions if it.durability],
        commands={
            "stream": (
                "fdn.services.streams.commands.stream",
                "Manage durable streams, their consumers and dead letters.",
            ),
            "events": ("fdn.services.streams.commands.events", "Follow one business key or trace through all nodes."),
        },
        requests=Requests("fdn.stream.", "fdn.services.streams.consumers.requests"),
        handle={"replay": "fdn.services.streams.consumers.replay:replay"},
        page="fdn.services.streams.page",
        readings="fdn.services.streams.readings:consumer_readings",
        owns=("fdn.services.streams",),
        exports=("fdn.services.streams.consumers", "fdn.services.streams.part"),
        drains_before="calls",
    ),
    PartOf(
        "partitions",
        "fdn.services.partitions.part:PartitionsPart",
        needed=lambda kernel: kernel.identity.folder and (kernel.identity.folder / "partitions.db").exists(),
        settings=("fdn.services.partitions.settings:PartitionSettings",),
        commands={
            "partition": (
                "fdn.services.partitions.commands",
                "Show and recover the partitions that store tasks and actors.",
            )
        },
        requests=Requests("fdn.partition.", "fdn.services.partitions.requests"),
        record_bytes_max=23,
        rows="partitions",
        stores=("partitions.*",),
        backup="fdn.services.partitions.backup:PartitionsBackup",
        follows_members=True,
        exports=("fdn.services.partitions.backup", "fdn.services.partitions.part", "fdn.services.partitions.tenant"),
    ),
    PartOf(
        "supervision",
        "fdn.services.supervision.part:SupervisionPart",
        settings=("fdn.services.supervision.settings:SupervisionSettings",),
        decorators={"child": "fdn.services.supervision.decorator:child"},
        declared=lambda app: app.children,
        page="fdn.services.supervision.page",
        backup="fdn.services.supervision.backup:SupervisionBackup",
        requests=Requests("fdn.child.", "fdn.services.supervision.requests"),
        handle={"spawn": "fdn.services.supervision.api:spawn", "children": "fdn.services.supervision.api:Children"},
        drains_before="calls",
        exports=("fdn.services.supervision.commands", "fdn.services.supervision.requests"),
    ),
    PartOf(
        "tasks",
        "fdn.services.tasks.part:TasksPart",
        settings=("fdn.services.tasks.settings:TaskSettings",),
        decorators={"task": "fdn.services.tasks.face.decorator:task"},
        declared=lambda app: [it for it in app.tasks.values() if not it.is_workflow],
        commands={
            "task": ("fdn.services.tasks.commands", "List, inspect, submit, retry and cancel tasks and workflows.")
        },
        subcommands={"task": "fdn.services.tasks.commands.task_name_commands"},
        page="fdn.services.tasks.page",
        backup="fdn.services.tasks.backup:TasksBackup",
        requests=Requests("fdn.task.", "fdn.services.tasks.requests"),
        handle={"submit": "fdn.services.tasks.face.api:submit", "tasks": "fdn.services.tasks.face.api:Tasks"},
        readings="fdn.services.tasks.readings:task_readings",
        drains_before="calls",
        # Other parts may import the shared values, selected names of the API, and the runner that they extend.
        exports=tuple(
            f"fdn.services.tasks.{inner}{it}"
            for inner, names in {
                "": "commands context messages actor_tasks records requests settings value_encoding full_result",
                "arguments.": "split_arguments",
                "part.": "TasksPart",
                "submitting_run.": "running_task_var",
                "decisions.declarations.": "Declaration combine",
                "decisions.": "parked_tasks.parked_error workflow_lifecycle.WORKFLOW_BUILD workflow_retries",
                "face.": "call_types decorator.declare_with decorator.options_of signature.TaskSignature",
                "face.definition.": "TaskDefinition define_task definition_of is_limited_task valid_task_name",
                "face.celery_options.": "CELERY_HINTS",
                "face.retries.": "next_arguments pack_values replaced_values stored_values within_limit",
                "face.submission.": "new_task new_task_id read_call valid_task_id",
                "worker.": "context_registry execution run_state task_runner",
            }.items()
            for it in names.split()
        ),
    ),
    PartOf(
        "workflows",
        "fdn.services.workflows.part:WorkflowsPart",
        subcommands={"task": "fdn.services.workflows.commands"},
        decorators={"workflow": "fdn.services.workflows.decorator:workflow"},
        declared=lambda app: [it for it in app.tasks.values() if it.is_workflow],
        exports=(
            "fdn.services.workflows.history_check",
            "fdn.services.workflows.flow",
        ),  # `Flow` for the types of `submit`
    ),
    PartOf("client_workers", "fdn.services.client_workers.part:ClientWorkersPart"),
    PartOf(
        "outbox",
        "fdn.services.outbox.part:OutboxPart",
        settings=("fdn.services.outbox.settings:OutboxSettings",),
        declared=lambda app: app.outboxes,
    ),
    PartOf(
        "config",
        "fdn.services.config.part:ConfigPart",
        plane="control",
        settings=("fdn.services.config.settings:ConfigSettings",),
        commands={
            "config": (
                "fdn.services.config.commands.config",
                "Show, explain and change the settings and the live configuration.",
            )
        },
        page="fdn.services.config.page",
        requests=Requests("fdn.config.", "fdn.services.config.requests"),
        handle={"config": "fdn.services.config.clients:config"},
        record_bytes_max=28,
        rows="config",
        stores=("config.*",),
        backup="fdn.services.config.backup:ConfigBackup",
        follows_members=True,
        exports=(
            "fdn.services.config.api",
            "fdn.services.config.canary_analysis",
            "fdn.services.config.declaration",
            "fdn.services.config.release_history",
            "fdn.services.config.model",
            "fdn.services.config.requests",
            "fdn.services.config.healer_trial",
        ),
    ),
    PartOf(
        "dependencies",
        "fdn.services.dependencies.part:DependenciesPart",
        requests={"fdn.node.called": ADMIN},
        exports=("fdn.services.dependencies.graph",),
    ),
    PartOf(
        "code",
        "fdn.services.code.part:CodePart",
        plane="control",
        settings=("fdn.services.code.settings:CodeSettings",),
        commands={
            "code": (
                "fdn.services.code.commands.code",
                "Show which code runs where, its callers, and what a new build would break.",
            )
        },
        requests=Requests("fdn.code.", "fdn.services.code.requests"),
        handle={"code": "fdn.services.code.api:CodeIndex"},
        exports=("fdn.services.code.contracts", "fdn.services.code.requests"),
    ),
    PartOf("timers", "fdn.services.timers.part:TimersPart", declared=lambda app: app.timers, drains_before="calls"),
    PartOf(
        "models",
        "fdn.services.models.part:ModelsPart",
        settings=("fdn.services.models.settings:ModelSettings",),
        decorators={"model": "fdn.services.models.decorator:model", "vote": "fdn.services.models.decorator:vote"},
        declared=lambda app: app.models,
        declares_classes=True,
        commands={
            "model": (
                "fdn.services.models.commands",
                "Show the cluster's models: replicas, batch sizes and waiting work.",
            )
        },
        page="fdn.services.models.page",
        readings="fdn.services.models.readings:model_readings",
        requests=Requests("fdn.model.", "fdn.services.models.requests"),
        handle={"models": "fdn.services.models.api:Models"},
    ),
    PartOf(
        "actors",
        "fdn.services.actors.part:ActorsPart",
        settings=("fdn.services.actors.settings:ActorSettings",),
        decorators={"actor": "fdn.services.actors.decorator:actor"},
        declared=lambda app: app.actors,
        declares_classes=True,
        commands={"actor": ("fdn.services.actors.commands", "List, show, move and stop actors.")},
        page="fdn.services.actors.page",
        backup="fdn.services.actors.backup:ActorsBackup",
        requests=Requests("fdn.actors.", "fdn.services.actors.requests"),
        handle={"actor": "fdn.services.actors.api:actor", "actors": "fdn.services.actors.api:Actors"},
        drains_before="calls",
        exports=(
            "fdn.services.actors.actor_placement",
            "fdn.services.actors.requests",
        ),
    ),
    PartOf(
        "metrics",
        "fdn.services.metrics.part:MetricsPart",
        plane="control",
        needed=lambda kernel: kernel.settings.data_dir and kernel.host.loop is not kernel.loop,
        needed_to_leave=_has_counts_to_hand_over,
        settings=("fdn.metrics.settings:MetricsSettings",),
        commands={
            "metrics": ("fdn.services.metrics.commands", "Query counters, gauges and histograms of the whole cluster.")
        },
        requests={**_each("fdn.metrics", "query read", ADMIN), "fdn.metrics.adopt": MEMBERS},
        routes={"/metrics": "public"},
        history=("metrics",),
        exports=("fdn.services.metrics.part", "fdn.services.metrics.process"),
    ),
    PartOf(
        "capacity",
        "fdn.services.capacity.part:CapacityPart",
        plane="control",
        needed=lambda kernel: "capacity" in kernel.settings.parts and kernel.settings.section("capacity").export,
        settings=("fdn.services.capacity.settings:CapacitySettings",),
        commands={
            "capacity": (
                "fdn.services.capacity.commands",
                "Show each service's knee, and the instances that next week needs.",
            )
        },
        requests=Requests("fdn.capacity.", "fdn.services.capacity.requests"),
        handle={"capacity": "fdn.services.capacity.api:capacity"},
        readings="fdn.services.capacity.readings:capacity_readings",
    ),
    PartOf(
        "tuning",
        "fdn.services.tuning.part:TuningPart",
        needed=lambda kernel: "tuning" in kernel.settings.parts and kernel.settings.section("tuning").enabled,
        settings=("fdn.services.tuning.settings:TuningSettings",),
        commands={"tune": ("fdn.services.tuning.commands", "Show, stop and resume the self-tuning of fdn's limits.")},
        requests=Requests("fdn.tuning.", "fdn.services.tuning.requests"),
        handle={"tuning": "fdn.services.tuning.api:SelfTuning"},
        rows="tuning",
        no_backup="its results were measured on this cluster's machines",
    ),
    PartOf(
        "traces",
        "fdn.services.traces.part:TracesPart",
        plane="control",
        settings=("fdn.services.traces.settings:TraceSettings",),
        commands={
            "trace": ("fdn.services.traces.commands.trace", "Show the traces of slow and failed calls."),
            "errors": (
                "fdn.services.traces.commands.errors",
                "List the cluster's errors, grouped by exception and place.",
            ),
        },
        page="fdn.services.traces.page",
        requests=Requests("fdn.trace.", "fdn.services.traces.requests"),
    ),
    PartOf(
        "clients",
        "fdn.services.clients.part:ClientsPart",
        plane="control",
        commands={
            "clients": (
                "fdn.services.clients.commands",
                "List the cluster's clients, with their services and subscriptions.",
            )
        },
        page="fdn.services.clients.page",
        requests=Requests("fdn.client.", "fdn.services.clients.requests"),
    ),
    PartOf(
        "debug",
        "fdn.services.debug.part:DebugPart",
        plane="control",
        settings=("fdn.services.debug.settings:DebugSettings",),
        commands={
            "logs": ("fdn.services.debug.commands", "Print the last log lines of the cluster, a node or a service.")
        },
        requests={
            **_each("fdn.debug", "stacks profile logs", ADMIN),
            **_each("fdn.debug", "tap tapped", Permission("admin", "debug.tap")),
            "fdn.debug.values": Permission("admin", "values.{target}"),
        },
        audited=("fdn.debug.values",),
    ),
    PartOf(
        "blackbox",
        "fdn.services.blackbox.part:BlackBoxPart",
        plane="control",
        needed=lambda kernel: (
            (kernel.host.loop is not kernel.loop or "debug" in kernel.settings.parts)
            and kernel.settings.section("debug").blackbox_interval_s
        ),
        requests={"fdn.blackbox.get": ADMIN},
        protocols=("fdn.blackbox",),
    ),
    PartOf(
        "alerts",
        "fdn.services.alerts.part:AlertsPart",
        plane="control",
        needed=lambda kernel: "alerts" in kernel.settings.parts and kernel.settings.section("alerts").may_notify,
        settings=("fdn.services.alerts.settings:AlertSettings",),
        commands={
            "alerts": (
                "fdn.services.alerts.commands.alerts",
                "List, acknowledge, silence and test the cluster's alerts.",
            ),
            "problems": ("fdn.services.alerts.commands.problems", "List what is wrong in the cluster now."),
        },
        validate="fdn.services.alerts.commands.alerts:checked_outputs",
        page="fdn.services.alerts.page",
        requests=Requests("fdn.alerts.", "fdn.services.alerts.requests"),
        handle={"problems": "fdn.services.alerts.api:ProblemReader"},
        record_bytes_max=5,
        rows="alerts",
        backup="fdn.services.alerts.backup:AlertsBackup",
        exports=("fdn.services.alerts.outbox_relays", "fdn.services.alerts.requests"),
    ),
    PartOf(
        "doctor",
        "fdn.services.doctor.part:DoctorPart",
        plane="control",
        commands={
            "doctor": (
                "fdn.services.doctor.commands.doctor",
                "Check this machine, its settings and keys for what fdn needs.",
            )
        },
        requests=Requests("fdn.doctor.", "fdn.services.doctor.requests"),
    ),
    PartOf(
        "backup",
        "fdn.services.backup.part:BackupPart",
        needed=lambda kernel: (
            "backup" in kernel.settings.parts
            or (kernel.identity.folder and (kernel.identity.folder / "backup.restoring").exists())
        ),
        settings=("fdn.services.backup.settings:BackupSettings",),
        commands={
            "backup": (
                "fdn.services.backup.commands.backup_command",
                "Write one file of everything that the cluster stores.",
            ),
            "restore": ("fdn.services.backup.commands.restore_command", "Fill a new cluster from a backup."),
        },
        requests=Requests("fdn.backup.", "fdn.services.backup.requests"),
        record_bytes_max=1,
        follows_members=True,
        rows="backup",
        history=("backup.*",),
        no_backup="its rows describe the backups and restores of this cluster only",
    ),
    PartOf(
        "foresight",
        "fdn.services.foresight.part:ForesightPart",
        plane="control",
        settings=("fdn.services.foresight.settings:ForesightSettings",),
        commands={
            "forecast": ("fdn.services.foresight.commands.forecast", "Forecast load, resources and backlogs."),
            "anomalies": ("fdn.services.foresight.commands.anomalies", "Rank the series that moved."),
            "advise": ("fdn.services.foresight.commands.advise", "Name settings and lines of code to change."),
        },
        page="fdn.services.foresight.page",
        requests=Requests("fdn.foresight.", "fdn.services.foresight.requests"),
    ),
    PartOf(
        "retirement",
        "fdn.services.retirement.part:RetirementPart",
        commands={"retire": ("fdn.services.retirement.commands", "Move a node's votes and copies away, for good.")},
        requests={"fdn.node.retire": ADMIN},
    ),
    PartOf(
        "restart",
        "fdn.services.upgrade.part:RestartPart",
        plane="control",
        commands={
            "restart": ("fdn.services.upgrade.commands.restart", "Drain a node, and start it again."),
            "upgrade": (
                "fdn.services.upgrade.commands.upgrade",
                "Restart the nodes one at a time, and confirm an upgrade.",
            ),
        },
        requests=Requests("fdn.restart.", "fdn.services.upgrade.requests"),
        rows="upgrade",
        no_backup="its row describes a rolling restart of this cluster's nodes",
        exports=("fdn.services.upgrade.requests",),
    ),
    PartOf(
        "healing",
        "fdn.services.healing.part:HealingPart",
        plane="control",
        needed=lambda kernel: (
            ("healing" in kernel.settings.parts and kernel.settings.section("healing").enable)
            or (kernel.identity.folder and (kernel.identity.folder / "healing.on").exists())
        ),
        settings=("fdn.services.healing.settings:HealingSettings",),
        commands={
            "heal": ("fdn.services.healing.commands", "Show what the healer would do, and turn its remedies on or off.")
        },
        page="fdn.services.healing.page",
        requests=Requests("fdn.heal.", "fdn.services.healing.requests"),
        handle={"healing": "fdn.services.healing.api:Healing"},
        record_bytes_max=1,
        rows="healing",
        no_backup="its actions concern this cluster's nodes, and an operator turns its remedies on for each cluster",
        history=("healing.on", "damaged-*"),
        follows_members=True,
    ),
    PartOf(
        "http_dns",
        "fdn.services.http.part:HttpDns",
        needed=lambda kernel: kernel.settings.http or kernel.settings.dns,
        record_bytes_max=4,
        settings=("http", "dns", "open_catalog"),
        routes={"/livez": "public", "/readyz": "public", "/sd": "public", "/v1/": "public"},
        exports=("fdn.services.http.error_status", "fdn.services.http.listener", "fdn.services.http.ports"),
    ),
    PartOf(
        "schema",
        "fdn.services.schema.part:SchemaPart",
        commands={
            "schema": (
                "fdn.services.schema.commands",
                "Export signatures as JSON Schema, TypeScript types, Python stubs or AsyncAPI 3.",
            )
        },
        requests=Requests("fdn.schema.", "fdn.services.schema.requests"),
        exports=("fdn.services.schema.signature_document", "fdn.services.schema.requests"),
    ),
    PartOf(
        "gateway",
        "fdn.services.gateway.part:GatewayPart",
        needed=lambda kernel: "gateway" in kernel.settings.parts and kernel.settings.section("gateway").listen,
        settings=("fdn.services.gateway.settings:GatewaySettings",),
        requests=Requests("fdn.gateway.", "fdn.services.gateway.requests"),
        drains_before="calls",
    ),
    PartOf(
        "dashboard",
        "fdn.services.dashboard.part:DashboardPart",
        plane="control",
        needed=lambda kernel: "dashboard" in kernel.settings.parts and kernel.settings.section("dashboard").listen,
        settings=("fdn.services.dashboard.settings:DashboardSettings",),
        commands={
            "dashboard": ("fdn.services.dashboard.commands.dashboard", "Serve the cluster's web page, until Ctrl-C."),
            "top": (
                "fdn.services.dashboard.commands.top",
                "Show the cluster's state, changes, services and nodes, live.",
            ),
        },
        requests=_each("fdn.dashboard", "overview sample audit", ADMIN),
        audited=("fdn.dashboard.audit",),
        exports=("fdn.services.dashboard.details.queries",),
    ),
]
