# mypy: disable-error-code="overload-overlap"
"""The types of the members that `fdn.system_requests.api_variants` and `fdn.sync.blocking` add at run time.

`python3 -m tools docs --write` generates this file. Change the asyncio classes instead.
"""

import builtins
import os
import random
import uuid
from collections.abc import (
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Generator,
    Iterable,
    Mapping,
    Sequence,
)
from concurrent.futures import Executor
from types import TracebackType
from typing import Any, Concatenate, Generic, Literal, Self, TypedDict, Unpack, overload

import numpy
from typing_extensions import TypeForm

from fdn.assembly.planes import TransportFactory
from fdn.blobs.blob_store import BlobSource
from fdn.calls.retry import Retry
from fdn.calls.stream_calls import Items
from fdn.client.decoded import Decoded
from fdn.client.kv import ClientChange, ClientRow, ClientTxnResult
from fdn.consensus.machine import Add, Compare, Delete, Get, Guard, KeyChange, KeyValue, Put, TxnResult
from fdn.coordination.key_value.kv_validation import Storable
from fdn.coordination.key_value.results import Deletion, RowList, RowTuple, ValueDict
from fdn.coordination.key_value.verbs import Consistency, Guarding
from fdn.coordination.key_value.verbs import T as T___
from fdn.coordination.locks.election import Leader
from fdn.coordination.locks.lease import LeaseState
from fdn.coordination.quorum import QuorumRow
from fdn.coordination.requests.messages import LineShown
from fdn.errors import Error
from fdn.events.delivery.guarantees import DeliveryClass
from fdn.events.handler_options import SubscribeOptions
from fdn.handlers.draining import DrainReport
from fdn.messages.blob import Blob, Progress
from fdn.messages.interceptors import Interceptor
from fdn.messages.observers import Observer
from fdn.messages.offers import Offer
from fdn.messages.published import Published
from fdn.metrics.api import CounterMetric, GaugeMetric, MetricFamily
from fdn.metrics.histogram import HistogramMetric
from fdn.metrics.query import MetricsResult
from fdn.node import Node
from fdn.registry.check import CheckSpec
from fdn.registry.index import Change
from fdn.registry.instance import Instance
from fdn.runtime.control.ask_all import ClusterAnswers, MemberSelection, Merge
from fdn.runtime.data.send_options import Key
from fdn.runtime.diagnostics.facts import Fact
from fdn.runtime.membership.view import Member
from fdn.runtime.parts.hand_over import PendingMove, RetireReport
from fdn.services.actors.api import Actors, ActorT, MethodP
from fdn.services.actors.decorator import T
from fdn.services.actors.requests import ActorInfo
from fdn.services.alerts.api import ProblemReader
from fdn.services.capacity.requests import CapacityReport
from fdn.services.code.api import CodeIndex
from fdn.services.code.outline import CodeDefinition
from fdn.services.code.requests import CodeAnswer, CodeCaller, IndexShare, ModuleVersion, SourceText
from fdn.services.config.api import _C as _C_
from fdn.services.config.api import ClusterConfig
from fdn.services.config.clients import _C
from fdn.services.config.model import ValueChange
from fdn.services.config.requests import ConfigRelease
from fdn.services.healing.api import Healing
from fdn.services.healing.requests import HealingHistory, HealingPlan, HealingPolicy
from fdn.services.models.api import Models
from fdn.services.models.decorator import T as T_
from fdn.services.models.requests import ModelInfo
from fdn.services.streams.api import StreamAdmin, _Changes
from fdn.services.streams.consumers.event import DurableEvent
from fdn.services.streams.consumers.moments import Moment
from fdn.services.streams.requests import StreamInfo
from fdn.services.supervision.api import Child, Children, ChildTree, Supervisor, _SpawnOptions, _Ts
from fdn.services.supervision.call_types import ChildSupplied
from fdn.services.supervision.decorator import H
from fdn.services.supervision.requests import ChildDeath, ChildInfo
from fdn.services.tasks.face.api import (
    _P,
    _R,
    Tasks,
    _MergeAndExpiryOptions,
    _StartOptions,
    _SubmitOptions,
    _TaskFilters,
)
from fdn.services.tasks.face.api import _Ts as _Ts_
from fdn.services.tasks.face.call_types import Keyword, KeywordCall, Option, Supplied
from fdn.services.tasks.face.decorator import H as H_
from fdn.services.tasks.face.groups import _R as _R__
from fdn.services.tasks.face.submission import StartTime
from fdn.services.tasks.face.task_function import TaskFunction
from fdn.services.tasks.face.task_run import _R as _R_
from fdn.services.tasks.face.task_run import _T, TaskRun
from fdn.services.tasks.requests import GroupProgress, StepInfo, TaskCounts, TaskInfo, TaskSchedule, TaskState
from fdn.services.tuning.api import SelfTuning
from fdn.services.tuning.requests import TuningStatus
from fdn.services.workflows.decorator import H as H__
from fdn.settings import Settings
from fdn.settings.policy import Policy
from fdn.sync import BlockingDurableSubscription, ClientStream, ClientSubscription, NodeStream
from fdn.values.durations import Duration
from fdn.values.time_parsing import Moment as Moment_
from fdn.verbs.options import T as T__
from fdn.verbs.options import WhenFull
from fdn.verbs.stats import NodeStats
from fdn.warnings.problems import ProblemList

class SettingOverrides(TypedDict, total=False):
    name: Any
    cluster: Any
    bind: Any
    advertise: Any
    join: Any
    join_timeout_s: Any
    expect: Any
    data_dir: Any
    stateless: Any
    key_file: Any
    audit_file: Any
    insecure: Any
    http: Any
    dns: Any
    open_catalog: Any
    preset: Any
    drain_timeout_s: Any
    stop_timeout_s: Any
    role: Any
    tags: Any
    topology: Any
    strict: Any
    warnings_off: Any
    links: Any
    data: Any
    calls: Any
    events: Any
    delivery: Any
    blobs: Any
    shared: Any
    discovery: Any
    overlay: Any
    relay: Any
    consensus: Any
    replicas: Any
    registry: Any
    facts: Any
    log: Any
    services: Any
    federation: Any
    streams: Any
    parts: Any
    workers: Any

class NodeOptions(SettingOverrides, total=False):
    settings: Settings | None
    interceptors: Sequence[Interceptor]
    observers: Sequence[Observer]
    control: str
    transport: TransportFactory | None
    rng: random.Random | None
    wall: Callable[[], float]

class AppDecorators:
    def actor(
        self,
        name: str,
        *,
        idle: Duration | None = ...,
        version: int = ...,
        migrations: Mapping[int, Callable[[Any], Any]] | None = ...,
        match: str = ...,
        together: Callable[[str], object] | None = ...,
        mailbox_max: int | None = ...,
        isolated: bool = ...,
    ) -> Callable[[type[T]], type[T]]:
        """Declare an actor class. Each key has one object in the cluster, which runs one call at a time."""
    @overload
    def child(self, function: H, /) -> H:
        """Register a long-running function, which `spawn` and supervisors can start on this app's nodes."""
    @overload
    def child(self, name: str = ..., /, *, isolated: bool = ...) -> Callable[[H], H]:
        """Register a long-running function, which `spawn` and supervisors can start on this app's nodes."""
    def model(
        self,
        name: str,
        *,
        weights: str | os.PathLike[str] | None = ...,
        files: str | Sequence[str] = ...,
        batch_tokens: int = ...,
        batch_max: int | None = ...,
        padding: float | str = ...,
        replicas: int | tuple[int, int | None] = ...,
        idle: Duration | None = ...,
        version: str = ...,
        share: float | str | Callable[[Node], float | str] | None = ...,
        fallback: str = ...,
        isolated: bool = ...,
        timeout: Duration | None = ...,
    ) -> Callable[[T_], T_]:
        """Declare a model: a class with `load(weights)` and `run(inputs)`. Callers pass one input to `name`."""
    @overload
    def task(self, function: H_, /) -> TaskFunction[H_]:
        """Declare a task: a function whose calls `submit` stores until some node with this app has run them."""
    @overload
    def task(
        self,
        /,
        *,
        name: str = ...,
        retries: int = ...,
        backoff: Duration = ...,
        backoff_max: Duration = ...,
        retry_on: type[BaseException] | Sequence[type[BaseException]] | None = ...,
        no_retry: type[BaseException] | Sequence[type[BaseException]] = ...,
        timeout: Duration | None = ...,
        priority: int = ...,
        concurrency: int | None = ...,
        per: str | None = ...,
        rate: str | float | None = ...,
        keep: Duration = ...,
        slots: int | None = ...,
        threads: int = ...,
        processes: int | str = ...,
        memory: int | str | None = ...,
        recycle_after: int | None = ...,
        cron: str = ...,
        timezone: str = ...,
        every: Duration | None = ...,
        key_rate: str | float | None = ...,
        ordered: bool = ...,
        fair: bool = ...,
        shared: str = ...,
        unique: bool | str | Sequence[str] = ...,
        debounce: Duration | None = ...,
        expires: Duration | None = ...,
        soft_timeout: Duration | None = ...,
    ) -> Callable[[H_], TaskFunction[H_]]:
        """Declare a task: a function whose calls `submit` stores until some node with this app has run them."""
    def vote(
        self, name: str, models: Sequence[str], *, quorum: int | None = ..., by: Callable[[Any], Any] | None = ...
    ) -> None:
        """Declare a service that puts each question to several models or services at once."""
    @overload
    def workflow(self, function: H__, /) -> H__: ...
    @overload
    def workflow(
        self,
        /,
        *,
        name: str = ...,
        timeout: Duration | None = ...,
        priority: int = ...,
        concurrency: int | None = ...,
        per: str | None = ...,
        keep: Duration = ...,
        slots: int | None = ...,
        cron: str = ...,
        timezone: str = ...,
        every: Duration | None = ...,
    ) -> Callable[[H__], H__]: ...

class NodeHandles:
    @overload
    def actor(
        self, kind: type[ActorT], key: str | int | uuid.UUID, *, timeout: Duration | None = ..., id: str = ...
    ) -> ActorT:
        """Return the handle of an actor. The actor starts at its first call."""
    @overload
    def actor(
        self,
        kind: Callable[Concatenate[Any, MethodP], Coroutine[Any, Any, ActorT]],
        key: str | int | uuid.UUID,
        *,
        timeout: Duration | None = ...,
        id: str = ...,
    ) -> Callable[MethodP, Coroutine[Any, Any, ActorT]]:
        """Return the handle of an actor. The actor starts at its first call."""
    @overload
    def actor(self, kind: str, key: str | int | uuid.UUID, *, timeout: Duration | None = ..., id: str = ...) -> Any:
        """Return the handle of an actor. The actor starts at its first call."""
    @property
    def actors(self) -> Actors:
        """Lists, shows, moves and stops the cluster's actors. `kind` is an actor's class, or its name."""
    async def capacity(self, /, service: str = ..., *, utilization: float | None = ...) -> CapacityReport:
        """Return the knee of each service, and the instances that the next 7 days need."""
    @property
    def children(self) -> Children:
        """The cluster's supervision trees: `node.children`."""
    @property
    def code(self) -> CodeIndex:
        """The code that the cluster's members run. Each method raises `NotFound` for a name that matches nothing."""
    @property
    def healing(self) -> Healing:
        """The healer's plan, history and switches. The first `plan` or `history` starts the dry run."""
    @property
    def models(self) -> Models:
        """The state of the cluster's models. To use a model, call its name like any service."""
    @property
    def problems(self) -> ProblemReader:
        """The list of problems that the overview, `fdn doctor` and the alerts show."""
    def replay(
        self,
        pattern: str = ...,
        *,
        since: Moment | None = ...,
        until: Moment | None = ...,
        from_sequence: int | None = ...,
        stream: str = ...,
        speed: float | None = ...,
        follow: bool = ...,
        payload: TypeForm[Decoded] | None = ...,
    ) -> AsyncIterator[DurableEvent[Decoded]]:
        """Iterate over stored events, up to the end that each stream has when the iteration starts."""
    @overload
    async def spawn(
        self, child: Supervisor | Child | str, /, *args: Any, **options: Unpack[_SpawnOptions]
    ) -> ChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    async def spawn(
        self, child: Callable[[*_Ts], object], /, *args: *_Ts, **options: Unpack[_SpawnOptions]
    ) -> ChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    async def spawn(
        self, child: Callable[[*_Ts, ChildSupplied], object], /, *args: *_Ts, **options: Unpack[_SpawnOptions]
    ) -> ChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    async def spawn(
        self,
        child: Callable[[*_Ts, ChildSupplied, ChildSupplied], object],
        /,
        *args: *_Ts,
        **options: Unpack[_SpawnOptions],
    ) -> ChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    async def spawn(
        self, child: Callable[[ChildSupplied, *_Ts], object], /, *args: *_Ts, **options: Unpack[_SpawnOptions]
    ) -> ChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    async def spawn(
        self,
        child: Callable[[ChildSupplied, ChildSupplied, *_Ts], object],
        /,
        *args: *_Ts,
        **options: Unpack[_SpawnOptions],
    ) -> ChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    async def spawn(
        self,
        child: Callable[[ChildSupplied, *_Ts, ChildSupplied], object],
        /,
        *args: *_Ts,
        **options: Unpack[_SpawnOptions],
    ) -> ChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @property
    def streams(self) -> StreamAdmin:
        """Manages the cluster's durable streams: `node.streams`. Changes need a majority of the consensus voters."""
    @overload
    async def submit(
        self, task: Callable[[*_Ts_], Coroutine[Any, Any, _R]], /, *args: *_Ts_, **options: Unpack[_SubmitOptions]
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(
        self,
        task: Callable[[*_Ts_, Supplied], Coroutine[Any, Any, _R]],
        /,
        *args: *_Ts_,
        **options: Unpack[_SubmitOptions],
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(
        self,
        task: Callable[[*_Ts_, Supplied, Supplied], Coroutine[Any, Any, _R]],
        /,
        *args: *_Ts_,
        **options: Unpack[_SubmitOptions],
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(
        self,
        task: Callable[[Supplied, *_Ts_], Coroutine[Any, Any, _R]],
        /,
        *args: *_Ts_,
        **options: Unpack[_SubmitOptions],
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(
        self, task: Callable[_P, Coroutine[Any, Any, _R]], /, *args: _P.args, **kwargs: _P.kwargs
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(
        self,
        task: KeywordCall[Keyword, Option, Coroutine[Any, Any, _R]],
        /,
        *args: Any,
        id: Option = ...,
        after: Option = ...,
        at: Option = ...,
        priority: Option = ...,
        **keywords: Keyword,
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(
        self, task: Callable[[*_Ts_], _R], /, *args: *_Ts_, **options: Unpack[_SubmitOptions]
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(
        self, task: Callable[[*_Ts_, Supplied], _R], /, *args: *_Ts_, **options: Unpack[_SubmitOptions]
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(
        self, task: Callable[[*_Ts_, Supplied, Supplied], _R], /, *args: *_Ts_, **options: Unpack[_SubmitOptions]
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(
        self, task: Callable[[Supplied, *_Ts_], _R], /, *args: *_Ts_, **options: Unpack[_SubmitOptions]
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(self, task: Callable[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(
        self,
        task: KeywordCall[Keyword, Option, _R],
        /,
        *args: Any,
        id: Option = ...,
        after: Option = ...,
        at: Option = ...,
        priority: Option = ...,
        **keywords: Keyword,
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(self, task: str, /, *args: Any, **options: Any) -> TaskRun[Any]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @property
    def tasks(self) -> Tasks:
        """Finds, counts, cancels and retries the cluster's stored tasks: `node.tasks`."""
    @property
    def tuning(self) -> SelfTuning:
        """The cluster's self-tuning. The setting `tuning.enabled` selects the nodes that take part."""

class ClientHandles:
    @overload
    def actor(
        self, kind: type[ActorT], key: str | int | uuid.UUID, *, timeout: Duration | None = ..., id: str = ...
    ) -> ActorT:
        """Return the handle of an actor. The actor starts at its first call."""
    @overload
    def actor(
        self,
        kind: Callable[Concatenate[Any, MethodP], Coroutine[Any, Any, ActorT]],
        key: str | int | uuid.UUID,
        *,
        timeout: Duration | None = ...,
        id: str = ...,
    ) -> Callable[MethodP, Coroutine[Any, Any, ActorT]]:
        """Return the handle of an actor. The actor starts at its first call."""
    @overload
    def actor(self, kind: str, key: str | int | uuid.UUID, *, timeout: Duration | None = ..., id: str = ...) -> Any:
        """Return the handle of an actor. The actor starts at its first call."""
    @property
    def actors(self) -> Actors:
        """Lists, shows, moves and stops the cluster's actors. `kind` is an actor's class, or its name."""
    async def capacity(self, /, service: str = ..., *, utilization: float | None = ...) -> CapacityReport:
        """Return the knee of each service, and the instances that the next 7 days need."""
    @property
    def children(self) -> Children:
        """The cluster's supervision trees: `node.children`."""
    @property
    def code(self) -> CodeIndex:
        """The code that the cluster's members run. Each method raises `NotFound` for a name that matches nothing."""
    def config(self, section: type[_C]) -> ClusterConfig[_C]:
        """Return a section of the live configuration: `client.config(Shop).now.timeout_s`."""
    @property
    def healing(self) -> Healing:
        """The healer's plan, history and switches. The first `plan` or `history` starts the dry run."""
    @property
    def models(self) -> Models:
        """The state of the cluster's models. To use a model, call its name like any service."""
    @property
    def problems(self) -> ProblemReader:
        """The list of problems that the overview, `fdn doctor` and the alerts show."""
    def replay(
        self,
        pattern: str = ...,
        *,
        since: Moment | None = ...,
        until: Moment | None = ...,
        from_sequence: int | None = ...,
        stream: str = ...,
        speed: float | None = ...,
        follow: bool = ...,
        payload: TypeForm[Decoded] | None = ...,
    ) -> AsyncIterator[DurableEvent[Decoded]]:
        """Iterate over stored events, up to the end that each stream has when the iteration starts."""
    @overload
    async def spawn(
        self, child: Supervisor | Child | str, /, *args: Any, **options: Unpack[_SpawnOptions]
    ) -> ChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    async def spawn(
        self, child: Callable[[*_Ts], object], /, *args: *_Ts, **options: Unpack[_SpawnOptions]
    ) -> ChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    async def spawn(
        self, child: Callable[[*_Ts, ChildSupplied], object], /, *args: *_Ts, **options: Unpack[_SpawnOptions]
    ) -> ChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    async def spawn(
        self,
        child: Callable[[*_Ts, ChildSupplied, ChildSupplied], object],
        /,
        *args: *_Ts,
        **options: Unpack[_SpawnOptions],
    ) -> ChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    async def spawn(
        self, child: Callable[[ChildSupplied, *_Ts], object], /, *args: *_Ts, **options: Unpack[_SpawnOptions]
    ) -> ChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    async def spawn(
        self,
        child: Callable[[ChildSupplied, ChildSupplied, *_Ts], object],
        /,
        *args: *_Ts,
        **options: Unpack[_SpawnOptions],
    ) -> ChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    async def spawn(
        self,
        child: Callable[[ChildSupplied, *_Ts, ChildSupplied], object],
        /,
        *args: *_Ts,
        **options: Unpack[_SpawnOptions],
    ) -> ChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @property
    def streams(self) -> StreamAdmin:
        """Manages the cluster's durable streams: `node.streams`. Changes need a majority of the consensus voters."""
    @overload
    async def submit(
        self, task: Callable[[*_Ts_], Coroutine[Any, Any, _R]], /, *args: *_Ts_, **options: Unpack[_SubmitOptions]
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(
        self,
        task: Callable[[*_Ts_, Supplied], Coroutine[Any, Any, _R]],
        /,
        *args: *_Ts_,
        **options: Unpack[_SubmitOptions],
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(
        self,
        task: Callable[[*_Ts_, Supplied, Supplied], Coroutine[Any, Any, _R]],
        /,
        *args: *_Ts_,
        **options: Unpack[_SubmitOptions],
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(
        self,
        task: Callable[[Supplied, *_Ts_], Coroutine[Any, Any, _R]],
        /,
        *args: *_Ts_,
        **options: Unpack[_SubmitOptions],
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(
        self, task: Callable[_P, Coroutine[Any, Any, _R]], /, *args: _P.args, **kwargs: _P.kwargs
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(
        self,
        task: KeywordCall[Keyword, Option, Coroutine[Any, Any, _R]],
        /,
        *args: Any,
        id: Option = ...,
        after: Option = ...,
        at: Option = ...,
        priority: Option = ...,
        **keywords: Keyword,
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(
        self, task: Callable[[*_Ts_], _R], /, *args: *_Ts_, **options: Unpack[_SubmitOptions]
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(
        self, task: Callable[[*_Ts_, Supplied], _R], /, *args: *_Ts_, **options: Unpack[_SubmitOptions]
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(
        self, task: Callable[[*_Ts_, Supplied, Supplied], _R], /, *args: *_Ts_, **options: Unpack[_SubmitOptions]
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(
        self, task: Callable[[Supplied, *_Ts_], _R], /, *args: *_Ts_, **options: Unpack[_SubmitOptions]
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(self, task: Callable[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(
        self,
        task: KeywordCall[Keyword, Option, _R],
        /,
        *args: Any,
        id: Option = ...,
        after: Option = ...,
        at: Option = ...,
        priority: Option = ...,
        **keywords: Keyword,
    ) -> TaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    async def submit(self, task: str, /, *args: Any, **options: Any) -> TaskRun[Any]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @property
    def tasks(self) -> Tasks:
        """Finds, counts, cancels and retries the cluster's stored tasks: `node.tasks`."""
    @property
    def tuning(self) -> SelfTuning:
        """The cluster's self-tuning. The setting `tuning.enabled` selects the nodes that take part."""

class BlockingNodeVerbs:
    @overload
    def actor(
        self, kind: type[ActorT], key: str | int | uuid.UUID, *, timeout: Duration | None = ..., id: str = ...
    ) -> ActorT:
        """Return the handle of an actor. The actor starts at its first call."""
    @overload
    def actor(
        self,
        kind: Callable[Concatenate[Any, MethodP], Coroutine[Any, Any, ActorT]],
        key: str | int | uuid.UUID,
        *,
        timeout: Duration | None = ...,
        id: str = ...,
    ) -> Callable[MethodP, ActorT]:
        """Return the handle of an actor. The actor starts at its first call."""
    @overload
    def actor(self, kind: str, key: str | int | uuid.UUID, *, timeout: Duration | None = ..., id: str = ...) -> Any:
        """Return the handle of an actor. The actor starts at its first call."""
    @property
    def actors(self) -> BlockingActors:
        """Lists, shows, moves and stops the cluster's actors. `kind` is an actor's class, or its name."""
    def ask(self, node: str, request: str, payload: Any = ..., *, timeout: Duration | None = ...) -> Any:
        """Send a system request, such as `fdn.node.info`, to one member."""
    def ask_all(
        self,
        request: str,
        payload: Any = ...,
        *,
        members: MemberSelection = ...,
        merge: Merge | None = ...,
        initial: Any = ...,
        timeout: Duration | None = ...,
        bytes_max: int | None = ...,
    ) -> ClusterAnswers:
        """Send one system request to every member, this node included, and account for each of them."""
    def barrier(
        self, name: str, parties: int, *, party: str = ..., ttl: Duration | None = ..., timeout: Duration | None = ...
    ) -> BlockingBarrier:
        """Return a reusable barrier."""
    def blob(self, source: BlobSource) -> Blob:
        """Create a blob: a large object that other nodes fetch on demand."""
    def call(
        self,
        target: str,
        payload: Any = ...,
        *,
        returns: TypeForm[T__] = ...,
        timeout: Duration | None = ...,
        retry: Retry | int | None = ...,
        wait: bool | Duration = ...,
        items: Items | None = ...,
        key: Key | None = ...,
        priority: int | None = ...,
        when_full: WhenFull | None = ...,
        match: str | None = ...,
        policy: Policy | None = ...,
        headers: Mapping[str, str] | None = ...,
    ) -> T__:
        """Call a service on one of its instances, and return the result. Calls are load-balanced."""
    def call_all(
        self,
        target: str,
        payload: Any = ...,
        *,
        returns: TypeForm[T__] = ...,
        timeout: Duration | None = ...,
        match: str | None = ...,
        headers: Mapping[str, str] | None = ...,
    ) -> dict[str, T__ | Error]:
        """Call every instance of a service at once, also each serving client. Return each reply or error."""
    def capacity(self, /, service: str = ..., *, utilization: float | None = ...) -> CapacityReport:
        """Return the knee of each service, and the instances that the next 7 days need."""
    @overload
    def cast(self, target: str, payload: Any = ...) -> None:
        """Send a one-way message to one instance of a service. The default delivery is at most once."""
    @overload
    def cast(
        self,
        target: str,
        payload: Any = ...,
        *,
        delivery: DeliveryClass | None = ...,
        confirm: bool = ...,
        key: Key | None = ...,
        priority: int | None = ...,
        latest: str | None = ...,
        when_full: WhenFull | None = ...,
        match: str | None = ...,
        headers: Mapping[str, str] | None = ...,
        copy: bool = ...,
    ) -> None:
        """Send a one-way message to one instance of a service. The default delivery is at most once."""
    def cast_many(self, target: str, payloads: Iterable[Any]) -> None:
        """Cast each payload in order, as a loop over `cast` would, but with less work for each message."""
    @property
    def children(self) -> BlockingChildren:
        """The cluster's supervision trees: `node.children`."""
    @property
    def code(self) -> BlockingCodeIndex:
        """The code that the cluster's members run. Each method raises `NotFound` for a name that matches nothing."""
    def counter(self, name: str) -> BlockingCounter:
        """Return a cluster-wide atomic counter."""
    @property
    def dns(self) -> str:
        """The node's DNS address as `HOST:PORT`; empty if DNS is off."""
    def drain(self) -> DrainReport:
        """Stop accepting work, and finish the running work within `drain_timeout_s`."""
    def election(
        self, name: str, *, value: bytes | str = ..., ttl: Duration | None = ..., timeout: Duration | None = ...
    ) -> BlockingElection:
        """Return a leader election. `async with` waits for the leadership."""
    @property
    def endpoint(self) -> str:
        """The coordination endpoint, which other nodes join and clients connect to."""
    @property
    def endpoints(self) -> Mapping[str, str]:
        """Channel name to advertised endpoint."""
    @property
    def eventual(self) -> BlockingEventual:
        """CRDT counters, sets and maps, which stay writable during a partition."""
    def executor(self, *, local: bool = ..., processes: int | str = ...) -> Executor:
        """Return a `concurrent.futures.Executor` that runs services and tasks on all nodes that have them."""
    def facts(self) -> Generator[Fact]:
        """Iterate over changes of members and links until the node stops. A slow reader gets `FactsMissed`."""
    def flush(self, timeout: Duration | None = ...) -> int:
        """Wait until every message sent with `delivery=` is acknowledged or abandoned."""
    def gate(self, name: str) -> BlockingGate:
        """Return a gate that blocks waiters while it is closed."""
    @property
    def healing(self) -> BlockingHealing:
        """The healer's plan, history and switches. The first `plan` or `history` starts the dry run."""
    @property
    def http(self) -> str:
        """The node's HTTP address as `http://HOST:PORT`; empty if HTTP is off."""
    @property
    def id(self) -> str:
        """The unique node id: the name and 64 random bits."""
    def joblib(self, *, local: bool = ..., processes: int | str = ...) -> Any:
        """Return a backend for `joblib.parallel_config(backend=...)`. `executor` describes the arguments."""
    def join(self, *seeds: str) -> None:
        """Join the cluster of `seeds`, which are base addresses."""
    @property
    def kv(self) -> BlockingKv:
        """The cluster's linearizable key-value store."""
    def latch(self, name: str, count: int) -> BlockingLatch:
        """Return a latch that opens after `count` countdowns. All users must pass one `count`."""
    def lock(
        self,
        name: str,
        *,
        ttl: Duration | None = ...,
        delay: Duration = ...,
        timeout: Duration | None = ...,
        shared: bool = ...,
    ) -> BlockingLock:
        """Return a cluster-wide lock for `async with`. `fdn.Lock` describes the guarantees."""
    def members(self) -> tuple[Member, ...]:
        """Return all remembered members, including dead and departed members, sorted by name."""
    @property
    def metrics(self) -> BlockingMetrics:
        """This program's own counters, gauges and histograms, and queries over the cluster's metrics."""
    @property
    def models(self) -> BlockingModels:
        """The state of the cluster's models. To use a model, call its name like any service."""
    @property
    def name(self) -> str:
        """The human-readable node name."""
    def neighbours(self) -> tuple[Member, ...]:
        """Return the members to which this node has direct links. A full mesh links all living members."""
    @property
    def node_id(self) -> str:
        """The unique id of the node. Alias of `id`."""
    @property
    def node_name(self) -> str:
        """The name of the node. Alias of `name`."""
    def offers(self) -> Mapping[str, tuple[Offer, ...]]:
        """Return the services of each living member, by node id."""
    def ping(self, node: str, channel: str = ..., timeout: Duration | None = ...) -> float: ...
    @property
    def problems(self) -> BlockingProblemReader:
        """The list of problems that the overview, `fdn doctor` and the alerts show."""
    @overload
    def publish(self, subject: str, payload: Any = ...) -> int:
        """Publish an event to all subscribers of `subject`. The default delivery is at most once."""
    @overload
    def publish(
        self,
        subject: str,
        payload: Any = ...,
        *,
        delivery: DeliveryClass | None = ...,
        causal: str | None = ...,
        confirm: bool = ...,
        key: Key | None = ...,
        priority: int | None = ...,
        latest: str | None = ...,
        when_full: WhenFull | None = ...,
        headers: Mapping[str, str] | None = ...,
        id: str,
        durable: bool = ...,
        copy: bool = ...,
    ) -> Published:
        """Publish an event to all subscribers of `subject`. The default delivery is at most once."""
    @overload
    def publish(
        self,
        subject: str,
        payload: Any = ...,
        *,
        delivery: DeliveryClass | None = ...,
        causal: str | None = ...,
        confirm: bool = ...,
        key: Key | None = ...,
        priority: int | None = ...,
        latest: str | None = ...,
        when_full: WhenFull | None = ...,
        headers: Mapping[str, str] | None = ...,
        id: str | None = ...,
        durable: Literal[True],
        copy: bool = ...,
    ) -> Published:
        """Publish an event to all subscribers of `subject`. The default delivery is at most once."""
    @overload
    def publish(
        self,
        subject: str,
        payload: Any = ...,
        *,
        delivery: DeliveryClass | None = ...,
        causal: str | None = ...,
        confirm: bool = ...,
        key: Key | None = ...,
        priority: int | None = ...,
        latest: str | None = ...,
        when_full: WhenFull | None = ...,
        headers: Mapping[str, str] | None = ...,
        id: str | None = ...,
        durable: bool = ...,
        copy: bool = ...,
    ) -> int:
        """Publish an event to all subscribers of `subject`. The default delivery is at most once."""
    def queue(
        self, name: str, *, ttl: Duration | None = ..., timeout: Duration | None = ..., tries: int = ...
    ) -> BlockingQueue:
        """Return a durable job queue."""
    def quorum(
        self, name: str, replicas: Collection[str], *, r: int = ..., w: int = ..., sloppy: bool = ...
    ) -> BlockingQuorumRegisters:
        """Return leaderless registers with quorum reads and writes."""
    def reachable(self) -> tuple[Member, ...]:
        """Return the members that are alive, not wedged, and connected, including this node."""
    def read_blob(self, blob: Blob, progress: Progress | None = ...) -> memoryview:
        """Fetch a blob into memory. `progress` runs on the node's loop. See `fdn.Blob.read`."""
    @property
    def registry(self) -> BlockingRegistry:
        """The local copy of the cluster's service registry."""
    def replay(
        self,
        pattern: str = ...,
        *,
        since: Moment | None = ...,
        until: Moment | None = ...,
        from_sequence: int | None = ...,
        stream: str = ...,
        speed: float | None = ...,
        follow: bool = ...,
        payload: TypeForm[Decoded] | None = ...,
    ) -> Generator[DurableEvent[Decoded]]:
        """Iterate over stored events, up to the end that each stream has when the iteration starts."""
    def retire(
        self, *, timeout: Duration | None = ..., progress: Callable[[Sequence[PendingMove]], object] | None = ...
    ) -> RetireReport:
        """Move this node's votes, copies and leaderships to other members, and drain."""
    def rwlock(
        self,
        name: str,
        *,
        ttl: Duration | None = ...,
        delay: Duration = ...,
        timeout: Duration | None = ...,
        prefer_writers: bool = ...,
    ) -> BlockingRwLock:
        """Return a read-write lock. `lock(name)` is the exclusive side of `rwlock(name)`."""
    def save_blob(
        self, blob: Blob, path: str | os.PathLike[str], progress: Progress | None = ..., hold: bool = ...
    ) -> None:
        """Fetch a blob into a file. `progress` runs on the node's loop. See `fdn.Blob.save`."""
    def semaphore(
        self, name: str, permits: int, *, take: int = ..., ttl: Duration | None = ..., timeout: Duration | None = ...
    ) -> BlockingSemaphore:
        """Return a cluster-wide semaphore for `async with`."""
    def sequence(self, name: str, *, block: int = ...) -> BlockingSequence:
        """Return a generator of unique numbers. It draws from `counter(name)`, so count under another name."""
    def shared_array(self, shape: int | tuple[int, ...], dtype: Any = ...) -> numpy.ndarray[Any, Any]:
        """Allocate an uninitialised numpy array in a `shared_buffer`."""
    def shared_buffer(self, size: int) -> memoryview:
        """Allocate shared memory. Nodes on this host receive the buffer and its slices without a copy."""
    @overload
    def spawn(
        self, child: Supervisor | Child | str, /, *args: Any, **options: Unpack[_SpawnOptions]
    ) -> BlockingChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    def spawn(
        self, child: Callable[[*_Ts], object], /, *args: *_Ts, **options: Unpack[_SpawnOptions]
    ) -> BlockingChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    def spawn(
        self, child: Callable[[*_Ts, ChildSupplied], object], /, *args: *_Ts, **options: Unpack[_SpawnOptions]
    ) -> BlockingChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    def spawn(
        self,
        child: Callable[[*_Ts, ChildSupplied, ChildSupplied], object],
        /,
        *args: *_Ts,
        **options: Unpack[_SpawnOptions],
    ) -> BlockingChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    def spawn(
        self, child: Callable[[ChildSupplied, *_Ts], object], /, *args: *_Ts, **options: Unpack[_SpawnOptions]
    ) -> BlockingChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    def spawn(
        self,
        child: Callable[[ChildSupplied, ChildSupplied, *_Ts], object],
        /,
        *args: *_Ts,
        **options: Unpack[_SpawnOptions],
    ) -> BlockingChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    def spawn(
        self,
        child: Callable[[ChildSupplied, *_Ts, ChildSupplied], object],
        /,
        *args: *_Ts,
        **options: Unpack[_SpawnOptions],
    ) -> BlockingChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    def stats(self) -> NodeStats:
        """Return a snapshot of every component's counters."""
    def stream(
        self,
        target: str,
        payload: Any = ...,
        *,
        items: Items | None = ...,
        returns: TypeForm[T__] | None = ...,
        timeout: Duration | None = ...,
        first_timeout: Duration | None = ...,
        retry: Retry | int | None = ...,
        wait: bool | Duration = ...,
        key: Key | None = ...,
        priority: int | None = ...,
        when_full: WhenFull | None = ...,
        match: str | None = ...,
        policy: Policy | None = ...,
        headers: Mapping[str, str] | None = ...,
    ) -> NodeStream[T__]:
        """Call an async generator handler, and iterate over its items."""
    @property
    def streams(self) -> BlockingStreamAdmin:
        """Manages the cluster's durable streams: `node.streams`. Changes need a majority of the consensus voters."""
    @overload
    def submit(
        self, task: Callable[[*_Ts_], Coroutine[Any, Any, _R]], /, *args: *_Ts_, **options: Unpack[_SubmitOptions]
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(
        self,
        task: Callable[[*_Ts_, Supplied], Coroutine[Any, Any, _R]],
        /,
        *args: *_Ts_,
        **options: Unpack[_SubmitOptions],
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(
        self,
        task: Callable[[*_Ts_, Supplied, Supplied], Coroutine[Any, Any, _R]],
        /,
        *args: *_Ts_,
        **options: Unpack[_SubmitOptions],
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(
        self,
        task: Callable[[Supplied, *_Ts_], Coroutine[Any, Any, _R]],
        /,
        *args: *_Ts_,
        **options: Unpack[_SubmitOptions],
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(
        self, task: Callable[_P, Coroutine[Any, Any, _R]], /, *args: _P.args, **kwargs: _P.kwargs
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(
        self,
        task: KeywordCall[Keyword, Option, Coroutine[Any, Any, _R]],
        /,
        *args: Any,
        id: Option = ...,
        after: Option = ...,
        at: Option = ...,
        priority: Option = ...,
        **keywords: Keyword,
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(
        self, task: Callable[[*_Ts_], _R], /, *args: *_Ts_, **options: Unpack[_SubmitOptions]
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(
        self, task: Callable[[*_Ts_, Supplied], _R], /, *args: *_Ts_, **options: Unpack[_SubmitOptions]
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(
        self, task: Callable[[*_Ts_, Supplied, Supplied], _R], /, *args: *_Ts_, **options: Unpack[_SubmitOptions]
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(
        self, task: Callable[[Supplied, *_Ts_], _R], /, *args: *_Ts_, **options: Unpack[_SubmitOptions]
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(self, task: Callable[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(
        self,
        task: KeywordCall[Keyword, Option, _R],
        /,
        *args: Any,
        id: Option = ...,
        after: Option = ...,
        at: Option = ...,
        priority: Option = ...,
        **keywords: Keyword,
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(self, task: str, /, *args: Any, **options: Any) -> BlockingTaskRun[Any]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @property
    def tasks(self) -> BlockingTasks:
        """Finds, counts, cancels and retries the cluster's stored tasks: `node.tasks`."""
    @property
    def topology(self) -> BlockingTopology:
        """The cluster's topology, which can be inspected and changed at run time."""
    @property
    def tuning(self) -> BlockingSelfTuning:
        """The cluster's self-tuning. The setting `tuning.enabled` selects the nodes that take part."""
    def wait_stopped(self) -> None:
        """Wait until the node has stopped for any reason, including `fdn leave`."""
    def withdraw(self, name: str) -> None:
        """Stop serving `name`, and cancel its running handlers."""

class BlockingClientVerbs:
    @overload
    def actor(
        self, kind: type[ActorT], key: str | int | uuid.UUID, *, timeout: Duration | None = ..., id: str = ...
    ) -> ActorT:
        """Return the handle of an actor. The actor starts at its first call."""
    @overload
    def actor(
        self,
        kind: Callable[Concatenate[Any, MethodP], Coroutine[Any, Any, ActorT]],
        key: str | int | uuid.UUID,
        *,
        timeout: Duration | None = ...,
        id: str = ...,
    ) -> Callable[MethodP, ActorT]:
        """Return the handle of an actor. The actor starts at its first call."""
    @overload
    def actor(self, kind: str, key: str | int | uuid.UUID, *, timeout: Duration | None = ..., id: str = ...) -> Any:
        """Return the handle of an actor. The actor starts at its first call."""
    @property
    def actors(self) -> BlockingActors:
        """Lists, shows, moves and stops the cluster's actors. `kind` is an actor's class, or its name."""
    def barrier(
        self, name: str, parties: int, *, party: str = ..., ttl: Duration | None = ..., timeout: Duration | None = ...
    ) -> BlockingBarrier:
        """Return a reusable barrier."""
    def call_all(
        self,
        target: str,
        payload: Any = ...,
        *,
        returns: TypeForm[Decoded] = ...,
        timeout: Duration | None = ...,
        match: str | None = ...,
        headers: Mapping[str, str] | None = ...,
    ) -> dict[str, Decoded | Error]:
        """Call every instance of a service at once, also each serving client. Return each reply or error."""
    def capacity(self, /, service: str = ..., *, utilization: float | None = ...) -> CapacityReport:
        """Return the knee of each service, and the instances that the next 7 days need."""
    def cast_many(self, target: str, payloads: Iterable[Any]) -> None:
        """Cast each payload in order, as a loop over `cast` would. A list or tuple leaves in batches."""
    @property
    def children(self) -> BlockingChildren:
        """The cluster's supervision trees: `node.children`."""
    @property
    def code(self) -> BlockingCodeIndex:
        """The code that the cluster's members run. Each method raises `NotFound` for a name that matches nothing."""
    def config(self, section: type[_C]) -> BlockingClusterConfig[_C]:
        """Return a section of the live configuration: `client.config(Shop).now.timeout_s`."""
    def counter(self, name: str) -> BlockingCounter:
        """Return a cluster-wide atomic counter."""
    def drain(self) -> None:
        """End all services, workers and subscriptions without loss. Return when their handlers have finished."""
    def election(
        self, name: str, *, value: bytes | str = ..., ttl: Duration | None = ..., timeout: Duration | None = ...
    ) -> BlockingElection:
        """Return a leader election. `async with` waits for the leadership."""
    @property
    def eventual(self) -> BlockingEventual:
        """CRDT counters, sets and maps, which stay writable during a partition."""
    def flush(self, timeout: Duration | None = ...) -> int:
        """Wait until the node has received every event that this client has published."""
    def gate(self, name: str) -> BlockingGate:
        """Return a gate that blocks waiters while it is closed."""
    @property
    def healing(self) -> BlockingHealing:
        """The healer's plan, history and switches. The first `plan` or `history` starts the dry run."""
    @property
    def kv(self) -> BlockingClientKv:
        """The cluster's key-value store: `client.kv.put("color", "red")`."""
    def latch(self, name: str, count: int) -> BlockingLatch:
        """Return a latch that opens after `count` countdowns. All users must pass one `count`."""
    def members(self) -> tuple[Member, ...]:
        """Ask the connected node for all members that it remembers. Return `fdn.Member` objects, sorted by name."""
    @property
    def models(self) -> BlockingModels:
        """The state of the cluster's models. To use a model, call its name like any service."""
    def neighbours(self) -> tuple[Member, ...]:
        """Ask the connected node for the members to which it has direct links."""
    def once(
        self,
        name: str,
        work: Callable[[], Awaitable[bytes | str | None] | bytes | str | None],
        *,
        ttl: Duration | None = ...,
        timeout: Duration = ...,
    ) -> bytes:
        """Run `work` once in the cluster, and return its stored result. See `fdn.Node.once`."""
    def ping(self, channel: str = ..., timeout: Duration | None = ...) -> float:
        """Return the round-trip time to the connected node on one channel, in seconds."""
    @property
    def problems(self) -> BlockingProblemReader:
        """The list of problems that the overview, `fdn doctor` and the alerts show."""
    def queue(
        self, name: str, *, ttl: Duration | None = ..., timeout: Duration | None = ..., tries: int = ...
    ) -> BlockingQueue:
        """Return a durable job queue."""
    def quorum(
        self, name: str, replicas: Collection[str], *, r: int = ..., w: int = ..., sloppy: bool = ...
    ) -> BlockingQuorumRegisters:
        """Return leaderless registers with quorum reads and writes."""
    def reachable(self) -> tuple[Member, ...]:
        """Ask the connected node for the members that it can reach."""
    def replay(
        self,
        pattern: str = ...,
        *,
        since: Moment | None = ...,
        until: Moment | None = ...,
        from_sequence: int | None = ...,
        stream: str = ...,
        speed: float | None = ...,
        follow: bool = ...,
        payload: TypeForm[Decoded] | None = ...,
    ) -> Generator[DurableEvent[Decoded]]:
        """Iterate over stored events, up to the end that each stream has when the iteration starts."""
    def rwlock(
        self,
        name: str,
        *,
        ttl: Duration | None = ...,
        delay: Duration = ...,
        timeout: Duration | None = ...,
        prefer_writers: bool = ...,
    ) -> BlockingRwLock:
        """Return a read-write lock. `lock(name)` is the exclusive side of `rwlock(name)`."""
    def semaphore(
        self, name: str, permits: int, *, take: int = ..., ttl: Duration | None = ..., timeout: Duration | None = ...
    ) -> BlockingSemaphore:
        """Return a cluster-wide semaphore for `async with`."""
    def sequence(self, name: str, *, block: int = ...) -> BlockingSequence:
        """Return a generator of unique numbers. It draws from `counter(name)`, so count under another name."""
    @overload
    def spawn(
        self, child: Supervisor | Child | str, /, *args: Any, **options: Unpack[_SpawnOptions]
    ) -> BlockingChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    def spawn(
        self, child: Callable[[*_Ts], object], /, *args: *_Ts, **options: Unpack[_SpawnOptions]
    ) -> BlockingChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    def spawn(
        self, child: Callable[[*_Ts, ChildSupplied], object], /, *args: *_Ts, **options: Unpack[_SpawnOptions]
    ) -> BlockingChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    def spawn(
        self,
        child: Callable[[*_Ts, ChildSupplied, ChildSupplied], object],
        /,
        *args: *_Ts,
        **options: Unpack[_SpawnOptions],
    ) -> BlockingChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    def spawn(
        self, child: Callable[[ChildSupplied, *_Ts], object], /, *args: *_Ts, **options: Unpack[_SpawnOptions]
    ) -> BlockingChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    def spawn(
        self,
        child: Callable[[ChildSupplied, ChildSupplied, *_Ts], object],
        /,
        *args: *_Ts,
        **options: Unpack[_SpawnOptions],
    ) -> BlockingChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    @overload
    def spawn(
        self,
        child: Callable[[ChildSupplied, *_Ts, ChildSupplied], object],
        /,
        *args: *_Ts,
        **options: Unpack[_SpawnOptions],
    ) -> BlockingChildTree:
        """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client."""
    def stream(
        self,
        target: str,
        payload: Any = ...,
        *,
        items: Iterable[Any] | AsyncIterable[Any] | None = ...,
        timeout: Duration | None = ...,
        first_timeout: Duration | None = ...,
        retry: Retry | int | None = ...,
        wait: bool | Duration = ...,
        headers: Mapping[str, str] | None = ...,
        key: str | bytes | None = ...,
        priority: int | None = ...,
        when_full: WhenFull | None = ...,
        match: str | None = ...,
        policy: Policy | None = ...,
        returns: TypeForm[Decoded] | None = ...,
    ) -> ClientStream[Decoded]:
        """Call a streaming handler, and iterate over its items: `async for item in client.stream(...)`."""
    @property
    def streams(self) -> BlockingStreamAdmin:
        """Manages the cluster's durable streams: `node.streams`. Changes need a majority of the consensus voters."""
    @overload
    def submit(
        self, task: Callable[[*_Ts_], Coroutine[Any, Any, _R]], /, *args: *_Ts_, **options: Unpack[_SubmitOptions]
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(
        self,
        task: Callable[[*_Ts_, Supplied], Coroutine[Any, Any, _R]],
        /,
        *args: *_Ts_,
        **options: Unpack[_SubmitOptions],
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(
        self,
        task: Callable[[*_Ts_, Supplied, Supplied], Coroutine[Any, Any, _R]],
        /,
        *args: *_Ts_,
        **options: Unpack[_SubmitOptions],
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(
        self,
        task: Callable[[Supplied, *_Ts_], Coroutine[Any, Any, _R]],
        /,
        *args: *_Ts_,
        **options: Unpack[_SubmitOptions],
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(
        self, task: Callable[_P, Coroutine[Any, Any, _R]], /, *args: _P.args, **kwargs: _P.kwargs
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(
        self,
        task: KeywordCall[Keyword, Option, Coroutine[Any, Any, _R]],
        /,
        *args: Any,
        id: Option = ...,
        after: Option = ...,
        at: Option = ...,
        priority: Option = ...,
        **keywords: Keyword,
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(
        self, task: Callable[[*_Ts_], _R], /, *args: *_Ts_, **options: Unpack[_SubmitOptions]
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(
        self, task: Callable[[*_Ts_, Supplied], _R], /, *args: *_Ts_, **options: Unpack[_SubmitOptions]
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(
        self, task: Callable[[*_Ts_, Supplied, Supplied], _R], /, *args: *_Ts_, **options: Unpack[_SubmitOptions]
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(
        self, task: Callable[[Supplied, *_Ts_], _R], /, *args: *_Ts_, **options: Unpack[_SubmitOptions]
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(self, task: Callable[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(
        self,
        task: KeywordCall[Keyword, Option, _R],
        /,
        *args: Any,
        id: Option = ...,
        after: Option = ...,
        at: Option = ...,
        priority: Option = ...,
        **keywords: Keyword,
    ) -> BlockingTaskRun[_R]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def submit(self, task: str, /, *args: Any, **options: Any) -> BlockingTaskRun[Any]:
        """Store a task, and return when a majority of its replicas has it on disk. No node has to run the task yet."""
    @overload
    def subscribe(
        self,
        pattern: str,
        handler: Callable[..., Any] | None = ...,
        *,
        payload: TypeForm[Decoded] | None = ...,
        policy: str | None = ...,
        on_gap: Callable[[], object] | None = ...,
        **options: Unpack[SubscribeOptions],
    ) -> ClientSubscription[Decoded]:
        """Subscribe to a subject or pattern. Iterate over the result, or pass `handler`."""
    @overload
    def subscribe(
        self,
        pattern: str,
        handler: Callable[..., Any] | None = ...,
        *,
        payload: TypeForm[Decoded] | None = ...,
        durable: str,
        since: Moment | None = ...,
        backoff: Duration | None = ...,
        **options: Unpack[SubscribeOptions],
    ) -> BlockingDurableSubscription[Decoded]:
        """Subscribe to a subject or pattern. Iterate over the result, or pass `handler`."""
    @property
    def tasks(self) -> BlockingTasks:
        """Finds, counts, cancels and retries the cluster's stored tasks: `node.tasks`."""
    @property
    def tuning(self) -> BlockingSelfTuning:
        """The cluster's self-tuning. The setting `tuning.enabled` selects the nodes that take part."""
    def wait_stopped(self) -> None:
        """Wait until the client is closed, as a worker's main function does."""
    def withdraw(self, name: str) -> None:
        """Stop serving `name`, as `withdraw` of its service does."""

class BlockingActors:
    def ls(
        self, kind: type | str = ..., *, prefix: str = ..., node: str = ..., active: bool = ..., limit: int = ...
    ) -> list[ActorInfo]:
        """Return the first actors by class and key."""
    def show(self, kind: type | str, key: str | int | uuid.UUID) -> ActorInfo:
        """Return an actor's place, alarms and saved state, without starting the actor."""
    def move(self, kind: type | str, key: str | int | uuid.UUID, to: str = ...) -> str:
        """Move an actor after its running call, and return the name of its new node. Waiting calls follow the actor."""
    def stop(self, kind: type | str, key: str | int | uuid.UUID, *, delete: bool = ...) -> None:
        """Remove an actor from memory after its running call. With `delete`, also delete its state and alarms."""

class BlockingBarrier:
    def acquire(self, timeout: Duration | None = ...) -> BlockingHold:
        """Wait in first-come order, and return the hold. Use the result in `async with`, or release it."""
    def try_acquire(self) -> BlockingHold | None:
        """Acquire without waiting, or return None. Use the result in `async with`, or release it."""
    def look(self) -> LineShown | None:
        """Return the holders and waiters, or None if the name is unused."""
    def __enter__(self) -> BlockingHold: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None: ...
    def end(self, hold: BlockingHold, error: BaseException | None = ...) -> None:
        """Leave the barrier. Without `error`, wait until all participants have left."""
    def wait(self, *, timeout: Duration | None = ...) -> int:
        """Wait until all participants have arrived, and return the number of the round."""

class BlockingChildren:
    def tree(self, name: str) -> BlockingChildTree:
        """Return the handle of a tree that any member or client has spawned."""
    def ls(self) -> list[ChildInfo]:
        """Return the children and supervisors of all trees."""

class BlockingCodeIndex:
    def running(self, module: str = ..., *, timeout: Duration | None = ...) -> CodeAnswer[ModuleVersion]:
        """Return which version of a module and its submodules runs where. The default is the whole application."""
    def find(self, name: str, *, timeout: Duration | None = ...) -> CodeAnswer[CodeDefinition]:
        """Return the definitions of a Python name, of the end of one, or of a service's method. `*` is a wildcard."""
    def callers(self, name: str, *, timeout: Duration | None = ...) -> CodeAnswer[CodeCaller]:
        """Return the callers that were read in the source, and those that were seen in real calls."""
    def source(self, name: str, *, digest: str = ..., timeout: Duration | None = ...) -> CodeAnswer[SourceText]:
        """Return the source of a module or definition as the members loaded it. `digest` selects one version."""
    def index(self, *, timeout: Duration | None = ...) -> CodeAnswer[IndexShare]:
        """Parse all modules now, and return each member's share. A search otherwise parses what it needs."""

class BlockingCounter:
    def add(self, amount: int = ..., *, timeout: Duration | None = ...) -> int:
        """Add `amount`, and return the new value. A counter starts at 0."""
    def get(self, *, timeout: Duration | None = ...) -> int:
        """Return the current value."""

class BlockingElection:
    def acquire(self, timeout: Duration | None = ...) -> BlockingHold:
        """Wait in first-come order, and return the hold. Use the result in `async with`, or release it."""
    def try_acquire(self) -> BlockingHold | None:
        """Acquire without waiting, or return None. Use the result in `async with`, or release it."""
    def look(self) -> LineShown | None:
        """Return the holders and waiters, or None if the name is unused."""
    def __enter__(self) -> BlockingHold: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None: ...
    def end(self, hold: BlockingHold, error: BaseException | None = ...) -> None:
        """Release `hold` as the end of an `async with` block does. Pass the block's exception as `error`."""
    def leader(self) -> Leader | None:
        """Return the current leader from a linearizable read, or None."""
    def observe(self) -> Generator[Leader | None]:
        """Yield the current leader or None, and each change. A short leadership may be skipped."""

class BlockingEventual:
    def counter(self, name: str) -> BlockingEventualCounter:
        """Return a CRDT counter."""
    def set(self, name: str) -> BlockingEventualSet:
        """Return an add-wins CRDT set."""
    def map(self, name: str) -> BlockingEventualMap:
        """Return a last-writer-wins CRDT map."""

class BlockingGate:
    def close(self) -> None:
        """Close the gate. Repeated calls are harmless."""
    def open(self) -> None:
        """Open the gate. Repeated calls are harmless."""
    def wait(self, *, timeout: Duration | None = ...) -> None:
        """Wait until the gate is open, or raise `DeadlineExceeded` after `timeout`."""

class BlockingHealing:
    def plan(self, *, timeout: Duration = ...) -> HealingPlan:
        """Return what the healer would do now, why, and what should change by when."""
    def history(self, *kinds: str, limit: int = ...) -> HealingHistory:
        """Return what the remedies `kinds`, or all remedies, have done or would have done, the newest first."""
    def enable(self, *kinds: str, why: str = ...) -> HealingPolicy:
        """Turn remedies on: `restart`, `rollback`, `repair`, `replace`, `eject`, `drift` or `all`."""
    def disable(self, *kinds: str, why: str = ...) -> HealingPolicy:
        """Turn remedies off. Without `kinds`, or with `all`, turn every remedy and the dry run off."""

class BlockingKv:
    @overload
    def get(
        self,
        key: str,
        *,
        returns: None = ...,
        consistency: Consistency = ...,
        max_age: Duration | None = ...,
        timeout: Duration | None = ...,
    ) -> KeyValue | None:
        """Return the row of `key`, or None."""
    @overload
    def get(
        self,
        key: str,
        *,
        returns: TypeForm[T___],
        consistency: Consistency = ...,
        max_age: Duration | None = ...,
        timeout: Duration | None = ...,
    ) -> T___ | None:
        """Return the row of `key`, or None."""
    def age(self, *, timeout: Duration | None = ...) -> float:
        """Return the maximum staleness of `local` reads at the node, in seconds; infinity if unknown."""
    @overload
    def list(
        self,
        prefix: str = ...,
        *,
        start: str = ...,
        limit: int = ...,
        returns: None = ...,
        consistency: Consistency = ...,
        max_age: Duration | None = ...,
        timeout: Duration | None = ...,
    ) -> RowTuple[KeyValue]:
        """Return the rows whose keys begin with `prefix`, in code point order."""
    @overload
    def list(
        self,
        prefix: str = ...,
        *,
        start: str = ...,
        limit: int = ...,
        returns: TypeForm[T___],
        consistency: Consistency = ...,
        max_age: Duration | None = ...,
        timeout: Duration | None = ...,
    ) -> ValueDict[T___]:
        """Return the rows whose keys begin with `prefix`, in code point order."""
    def put(
        self,
        key: str,
        value: Storable,
        *,
        ttl: Duration | None = ...,
        ephemeral: bool = ...,
        guard: Guarding | None = ...,
        timeout: Duration | None = ...,
    ) -> int:
        """Set `key`, and return the revision of the change once a majority has stored it."""
    @overload
    def update(
        self,
        key: str,
        kind: TypeForm[T___],
        function: Callable[[T___ | None], T___ | Awaitable[T___]],
        *,
        default: None = ...,
        ttl: Duration | None = ...,
        guard: Guarding | None = ...,
        timeout: Duration | None = ...,
    ) -> T___:
        """Replace the value of `key` atomically with `function(value)`, and return the new value."""
    @overload
    def update(
        self,
        key: str,
        kind: TypeForm[T___],
        function: Callable[[T___], T___ | Awaitable[T___]],
        *,
        default: T___,
        ttl: Duration | None = ...,
        guard: Guarding | None = ...,
        timeout: Duration | None = ...,
    ) -> T___:
        """Replace the value of `key` atomically with `function(value)`, and return the new value."""
    def delete(
        self, key: str, *, prefix: bool = ..., guard: Guarding | None = ..., timeout: Duration | None = ...
    ) -> Deletion:
        """Delete `key`, or with `prefix` all keys that begin with it."""
    def cas(
        self,
        key: str,
        value: Storable,
        *,
        ttl: Duration | None = ...,
        revision: int | None = ...,
        expected: Storable | None = ...,
        ephemeral: bool | None = ...,
        guard: Guarding | None = ...,
        timeout: Duration | None = ...,
    ) -> int:
        """Compare and set: write `key` only if it is unchanged. Return the new revision."""
    def txn(
        self,
        when: Iterable[Compare | Mapping[str, Any]] = ...,
        then: Iterable[Put | Delete | Get | Add | Mapping[str, Any]] = ...,
        otherwise: Iterable[Put | Delete | Get | Add | Mapping[str, Any]] = ...,
        *,
        ttl: Duration | None = ...,
        guard: Guarding | None = ...,
        timeout: Duration | None = ...,
    ) -> TxnResult:
        """Run an atomic transaction. Conditions and operations may also be dicts, as `fdn kv txn` takes them."""
    def watch(self, key: str = ..., *, prefix: bool = ..., since: int = ...) -> Generator[KeyChange]:
        """Iterate over the changes of a key or prefix."""
    def wait(
        self, key: str, wanted: Callable[[KeyValue | None], bool], *, timeout: Duration | None = ...
    ) -> KeyValue | None:
        """Return the row of `key` as soon as `wanted(entry)` is true. The row of a missing key is None."""

class BlockingLatch:
    def count_down(self, *, timeout: Duration | None = ...) -> int:
        """Subtract 1, and return the remaining count. The latch is open at 0 or less."""
    def wait(self, *, timeout: Duration | None = ...) -> None:
        """Wait until the latch is open, or raise `DeadlineExceeded` after `timeout`."""
    def reset(self) -> None:
        """Restore the initial count."""

class BlockingLock:
    def acquire(self, timeout: Duration | None = ...) -> BlockingHold:
        """Wait in first-come order, and return the hold. Use the result in `async with`, or release it."""
    def try_acquire(self) -> BlockingHold | None:
        """Acquire without waiting, or return None. Use the result in `async with`, or release it."""
    def look(self) -> LineShown | None:
        """Return the holders and waiters, or None if the name is unused."""
    def __enter__(self) -> BlockingHold: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None: ...
    def end(self, hold: BlockingHold, error: BaseException | None = ...) -> None:
        """Release `hold` as the end of an `async with` block does. Pass the block's exception as `error`."""

class BlockingMetrics:
    @overload
    def counter(self, name: str, help: str = ...) -> CounterMetric:
        """Declare a counter, or with `labels` a family of counters. `_total` is appended to a name that lacks it."""
    @overload
    def counter(self, name: str, help: str, labels: Sequence[str]) -> MetricFamily[CounterMetric]:
        """Declare a counter, or with `labels` a family of counters. `_total` is appended to a name that lacks it."""
    @overload
    def counter(self, name: str, *, labels: Sequence[str]) -> MetricFamily[CounterMetric]:
        """Declare a counter, or with `labels` a family of counters. `_total` is appended to a name that lacks it."""
    @overload
    def gauge(self, name: str, help: str = ...) -> GaugeMetric:
        """Declare a gauge, or with `labels` a family of gauges. Raises the errors of `counter`."""
    @overload
    def gauge(self, name: str, help: str, labels: Sequence[str]) -> MetricFamily[GaugeMetric]:
        """Declare a gauge, or with `labels` a family of gauges. Raises the errors of `counter`."""
    @overload
    def gauge(self, name: str, *, labels: Sequence[str]) -> MetricFamily[GaugeMetric]:
        """Declare a gauge, or with `labels` a family of gauges. Raises the errors of `counter`."""
    @overload
    def histogram(self, name: str, help: str = ...) -> HistogramMetric:
        """Declare a histogram, or with `labels` a family of histograms. Raises the errors of `counter`."""
    @overload
    def histogram(self, name: str, help: str, labels: Sequence[str]) -> MetricFamily[HistogramMetric]:
        """Declare a histogram, or with `labels` a family of histograms. Raises the errors of `counter`."""
    @overload
    def histogram(self, name: str, *, labels: Sequence[str]) -> MetricFamily[HistogramMetric]:
        """Declare a histogram, or with `labels` a family of histograms. Raises the errors of `counter`."""
    def query(
        self,
        *names: str,
        where: Mapping[str, str] | None = ...,
        by: Sequence[str] | None = ...,
        last: Duration | None = ...,
        until: Moment_ | None = ...,
        step: Duration | None = ...,
        members: Collection[str] | None = ...,
        timeout: Duration = ...,
    ) -> MetricsResult:
        """Read metrics from every member, and merge them exactly. The result names the members that are missing."""

class BlockingModels:
    def ls(self, name: str = ...) -> list[ModelInfo]:
        """Return each version of each model, or of the model `name`. A silent node has the state `unknown`."""

class BlockingProblemReader:
    def ls(self, *, timeout: Duration | None = ...) -> ProblemList:
        """Return the current problems, the worst first. The result is falsy while the cluster is healthy."""
    def watch(self, *, interval: Duration = ...) -> Generator[ProblemList]:
        """Yield the list now, and again whenever a problem begins, ends, or changes its level, cause or alert."""

class BlockingQueue:
    def acquire(self, timeout: Duration | None = ...) -> BlockingHold:
        """Wait for the next item that has tries left; `timeout` starts again after an item is set aside."""
    def try_acquire(self) -> BlockingHold | None:
        """Take the next item that has tries left, or return None if no item waits."""
    def look(self) -> LineShown | None:
        """Return the holders and waiters, or None if the name is unused."""
    def __enter__(self) -> BlockingHold: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None: ...
    def end(self, hold: BlockingHold, error: BaseException | None = ...) -> None:
        """Release `hold` as the end of an `async with` block does. Pass the block's exception as `error`."""
    def __iter__(self) -> Generator[BlockingHold]:
        """Yield each item, and wait through idle times and outages. The iteration ends with a drain."""
    def batches(self, size: int, within: Duration = ...) -> Generator[BlockingItemBatch]:
        """Yield lists of items, which `async with batch` settles as one. The rules of `async for item` apply."""
    def put(self, value: bytes | str, *, timeout: Duration | None = ...) -> int:
        """Append an item, and return its increasing number."""
    def size(self) -> int:
        """Return the number of items that wait for a consumer."""
    def failed(self) -> BlockingQueue:
        """The dead-letter queue `NAME.failed`, which holds the items that were set aside."""
    def retry_failed(self) -> int:
        """Move the items that were set aside to the end of this queue, with fresh tries. Returns their number."""

class BlockingQuorumRegisters:
    def read(self, key: str, *, timeout: Duration | None = ...) -> QuorumRow | None:
        """Read a register from `r` replicas. Return None if it is unwritten or deleted."""
    def write(self, key: str, value: bytes | str, *, timeout: Duration | None = ...) -> tuple[int, int]:
        """Write a register to `w` replicas, and return its version."""
    def delete(self, key: str, *, timeout: Duration | None = ...) -> None:
        """Delete a register. The replicas keep a small tombstone. Raises the errors of `write`."""

class BlockingRegistry:
    @property
    def revision(self) -> int:
        """A number that increases with every change of the local copy."""
    def services(self) -> Mapping[str, tuple[Instance, ...]]:
        """All instances by service: a snapshot that never changes."""
    def instances(self, service: str, *, match: str | None = ...) -> tuple[Instance, ...]:
        """Return the instances of `service` in any health, sorted by node id. An unknown service has none."""
    def find(self, match: str) -> tuple[Instance, ...]:
        """Return the matching instances of all services, ranked by availability, preferences, health and load."""
    def watch(self, service: str = ...) -> Generator[Change]:
        """Iterate over the current instances of `service`, then over each change. An empty name selects all."""
    def register(
        self,
        service: str,
        *,
        endpoint: str,
        version: str = ...,
        capabilities: Collection[str] = ...,
        labels: Mapping[str, str] | None = ...,
        weight: int = ...,
        checks: Sequence[CheckSpec] = ...,
    ) -> None:
        """Register an external service, such as a database. This node runs its health checks."""
    def deregister(self, service: str) -> None:
        """Remove an external service."""
    def hold(self, service: str) -> None:
        """Take a local service out of load balancing until `resume`. Running and late calls still finish."""
    def resume(self, service: str) -> None:
        """Return a held service to load balancing."""
    def beat(self, service: str) -> None:
        """Send a heartbeat to the service's `heartbeat` check."""
    def look(self, service: str) -> None:
        """Run the health checks of `service` immediately."""

class BlockingRwLock:
    def shared(self) -> BlockingLock:
        """Return the read lock."""
    def exclusive(self) -> BlockingLock:
        """Return the write lock. Release the read lock before acquiring it."""

class BlockingSemaphore:
    def acquire(self, timeout: Duration | None = ...) -> BlockingHold:
        """Wait in first-come order, and return the hold. Use the result in `async with`, or release it."""
    def try_acquire(self) -> BlockingHold | None:
        """Acquire without waiting, or return None. Use the result in `async with`, or release it."""
    def look(self) -> LineShown | None:
        """Return the holders and waiters, or None if the name is unused."""
    def __enter__(self) -> BlockingHold: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None: ...
    def end(self, hold: BlockingHold, error: BaseException | None = ...) -> None:
        """Release `hold` as the end of an `async with` block does. Pass the block's exception as `error`."""
    def resize(self, permits: int) -> None:
        """Set the number of permits, overriding every user's `permits`. Pass 0 to remove the override."""

class BlockingSequence:
    def next(self) -> int:
        """Return the next number. Reserving a block can raise the errors of `fdn.Kv`."""

class BlockingChildTree:
    name: str
    def children(self) -> list[ChildInfo]:
        """Return the root supervisor, and each child and supervisor below it."""
    def monitor(self, after: int = ...) -> Generator[ChildDeath]:
        """Yield each death once and in order, until the tree has ended."""
    def scale(self, child: str, count: int) -> None:
        """Set the number of a child's copies. The copies with the highest numbers stop, and the others keep running."""
    def change(self, supervisor: Supervisor) -> None:
        """Give the running tree a new description, and return when a majority has stored it."""
    def stop(self, timeout: Duration = ...) -> None:
        """Stop the children, the last first, and return when all have ended."""

class BlockingStreamAdmin:
    def create(
        self,
        name: str,
        subjects: str | Sequence[str],
        *,
        copies: int = ...,
        keep: Duration = ...,
        events_max: int = ...,
        bytes_max: int | str = ...,
        dedup_window: Duration = ...,
    ) -> StreamInfo:
        """Create a stream, and return when the reachable members store its subjects. Repeating the call is harmless."""
    def update(self, name: str, **settings: Unpack[_Changes]) -> StreamInfo:
        """Change the given settings, which are those of `create`. Lower limits remove events at once."""
    def update_group(self, stream: str, group: str, *, pattern: str | None = ..., ordered_by: str | None = ...) -> None:
        """Change the pattern or the order of a durable group, which goes on from its position."""
    def purge(self, name: str) -> StreamInfo:
        """Remove all events of a stream, with their ids and retries. Settings, positions and dead letters stay."""
    def recover(self, name: str) -> StreamInfo:
        """Continue a stream from its running copies, after the permanent loss of a majority."""
    def delete(self, name: str) -> None:
        """Delete a stream with its events, positions and dead letters."""
    def info(self, name: str) -> StreamInfo:
        """Return the settings and the state of a stream."""
    def list(self) -> builtins.list[StreamInfo]:
        """Return all streams, sorted by name."""

class BlockingTaskRun(Generic[_R_]):
    id: str
    name: str
    is_merged: bool
    def result(self, timeout: Duration | None = ...) -> _R_:
        """Wait until the task has ended, and return its result. The wait outlasts failovers."""
    def status(self) -> TaskState:
        """Return `scheduled`, `waiting`, `running`, `succeeded`, `failed` or `cancelled`."""
    def info(self) -> TaskInfo:
        """Return the task's state, progress, attempts and error."""
    def cancel(self) -> bool:
        """Cancel the task, and stop its run. Return False if the task had ended."""
    def retry(self, *, step: str = ...) -> bool:
        """Run a failed, cancelled or scheduled task now, with all its retries. Return False in any other state."""
    def resume(self, *, force: bool = ..., keep: bool = ..., undo: bool = ...) -> bool:
        """Replay a parked workflow, as `retry` does."""
    def signal(
        self,
        name: str,
        value: Any = ...,
        *,
        id: str | int | uuid.UUID | None = ...,
        start: Sequence[Any] | None = ...,
        reopen: bool = ...,
    ) -> None:
        """Store a signal for the workflow's `flow.signal`. A repetition with the same `id` changes nothing."""
    @overload
    def update(
        self,
        name: str,
        value: Any = ...,
        *,
        id: str | int | uuid.UUID | None = ...,
        start: Sequence[Any] | None = ...,
        returns: TypeForm[_T],
        timeout: Duration | None = ...,
    ) -> _T:
        """Send a value to the workflow's `flow.answer`, and return the handler's result or raise its refusal."""
    @overload
    def update(
        self,
        name: str,
        value: Any = ...,
        *,
        id: str | int | uuid.UUID | None = ...,
        start: Sequence[Any] | None = ...,
        returns: Any = ...,
        timeout: Duration | None = ...,
    ) -> Any:
        """Send a value to the workflow's `flow.answer`, and return the handler's result or raise its refusal."""
    @overload
    def query(self, name: str, *, returns: TypeForm[_T], timeout: Duration | None = ...) -> _T:
        """Return a value that the workflow shows with `flow.expose`, also after the workflow's end."""
    @overload
    def query(self, name: str, *, returns: Any = ..., timeout: Duration | None = ...) -> Any:
        """Return a value that the workflow shows with `flow.expose`, also after the workflow's end."""
    def export(self) -> bytes:
        """Return the workflow's arguments and history, which `fdn.testing.replay` plays through other code."""
    def steps(self) -> list[StepInfo]:
        """Return the history of a workflow, ordered by start time."""

class BlockingTasks:
    def pause(self, name: Callable[..., Any] | str) -> bool:
        """Start no task of a name until `resume`. Running tasks finish, and submissions are stored."""
    def resume(self, name: Callable[..., Any] | str) -> bool:
        """Let the tasks of a paused name start again. Return False if the name was not paused."""
    def schedule(
        self,
        task: Callable[..., Any] | str,
        args: Sequence[Any] = ...,
        kwargs: Mapping[str, Any] | None = ...,
        *,
        id: str | int | uuid.UUID,
        cron: str = ...,
        timezone: str = ...,
        every: Duration | None = ...,
    ) -> None:
        """Store a schedule that submits a task with these arguments, or replace the schedule with this `id`."""
    def unschedule(self, task: Callable[..., Any] | str, id: str | int | uuid.UUID) -> bool:
        """Delete a schedule, and return whether there was one. A task that it has submitted stays."""
    def schedules(self, task: Callable[..., Any] | str) -> builtins.list[TaskSchedule]:
        """Return the schedules that `schedule` has stored for a name, sorted by id."""
    @overload
    def run(self, task: Callable[..., Coroutine[Any, Any, _R]], id: str) -> BlockingTaskRun[_R]:
        """Return the handle of a task that was submitted earlier, without a request."""
    @overload
    def run(self, task: Callable[..., _R], id: str) -> BlockingTaskRun[_R]:
        """Return the handle of a task that was submitted earlier, without a request."""
    @overload
    def run(self, task: str, id: str) -> BlockingTaskRun[Any]:
        """Return the handle of a task that was submitted earlier, without a request."""
    @overload
    def group(
        self, task: Callable[..., Coroutine[Any, Any, _R]], members: str | Sequence[str]
    ) -> BlockingTaskGroup[_R]:
        """Return the handle of several tasks, without a request. `members` is `group=` or the ids of `submit_many`."""
    @overload
    def group(self, task: Callable[..., _R], members: str | Sequence[str]) -> BlockingTaskGroup[_R]:
        """Return the handle of several tasks, without a request. `members` is `group=` or the ids of `submit_many`."""
    @overload
    def group(self, task: str, members: str | Sequence[str]) -> BlockingTaskGroup[Any]:
        """Return the handle of several tasks, without a request. `members` is `group=` or the ids of `submit_many`."""
    def submit(
        self,
        task: Callable[..., Any] | str,
        args: Sequence[Any] = ...,
        kwargs: Mapping[str, Any] | None = ...,
        *,
        id: str | int | uuid.UUID | None = ...,
        **options: Unpack[_StartOptions],
    ) -> BlockingTaskRun[Any]:
        """Store a task as `node.submit` does, with the arguments apart from the options."""
    def submit_many(
        self,
        task: Callable[..., Any] | str,
        calls: Iterable[Sequence[Any]],
        *,
        ids: Iterable[str | int | uuid.UUID] | None = ...,
        group: str = ...,
        after: Duration | None = ...,
        at: StartTime | None = ...,
        priority: int | None = ...,
        **options: Unpack[_MergeAndExpiryOptions],
    ) -> builtins.list[str]:
        """Submit one task for each tuple of arguments, in batches, and return their ids."""
    def get(self, id: str, name: Callable[..., Any] | str = ...) -> TaskInfo:
        """Return the state, progress, result and error of a task."""
    def list(
        self, name: Callable[..., Any] | str = ..., *, limit: int | None = ..., **filters: Unpack[_TaskFilters]
    ) -> builtins.list[TaskInfo]:
        """Return tasks, ordered by the time at which each entered its state, the newest first."""
    def counts(self, name: Callable[..., Any] | str = ...) -> builtins.list[TaskCounts]:
        """Return the number of tasks in each state, the nodes and the limits of each name, sorted by name."""
    def cancel(self, id: str, name: Callable[..., Any] | str = ...) -> bool:
        """Cancel a task, and stop its run. Return False if the task had ended."""
    def retry(self, id: str, name: Callable[..., Any] | str = ...) -> bool:
        """Run a failed, cancelled or scheduled task now. Return False in any other state."""
    def cancel_all(self, name: Callable[..., Any] | str | None = ..., **filters: Unpack[_TaskFilters]) -> int:
        """Cancel the unfinished tasks that the filters of `list` select, and return their number."""
    def retry_all(self, name: Callable[..., Any] | str | None = ..., **filters: Unpack[_TaskFilters]) -> int:
        """Retry the tasks that the filters of `list` select, by default the failed ones, and return their number."""
    def forget(self, name: Callable[..., Any] | str) -> None:
        """Delete the schedule, the counters and the finished tasks of a name that no app declares any more."""

class BlockingTopology:
    def show(self) -> dict[str, Any]:
        """Return the current topology and this node's links."""
    def set(self, name: str, timeout: Duration = ...) -> dict[str, Any]:
        """Switch the running cluster to another topology, and wait for the outcome."""
    def plan(self) -> dict[str, Any]:
        """Return the advisor's `recommended` topology, and the estimated `costs` of each topology."""
    def history(self) -> list[dict[str, Any]]:
        """Return this node's topology changes, oldest first: dicts of `age_s`, `epoch`, `topology` and `said`."""

class BlockingSelfTuning:
    def status(self) -> TuningStatus:
        """Return the tuned values, the known kinds of load, and each attempt with its evidence."""
    def off(self) -> TuningStatus:
        """Stop self-tuning. The nodes return to the defaults within seconds, and the known loads are kept."""
    def on(self) -> TuningStatus:
        """Resume self-tuning."""
    def reset(self) -> TuningStatus:
        """Forget all loads, and start again from the defaults."""

class BlockingClusterConfig(Generic[_C_]):
    now: _C_
    def get(self) -> _C_:
        """Return a snapshot of the values that a node runs. A client gets the secrets masked."""
    def watch(self) -> Generator[_C_]:
        """Yield the current snapshot, then the newest snapshot after each change. The watch survives node failures."""
    def set(
        self,
        values: Mapping[str, Any] | None = ...,
        /,
        *,
        why: str = ...,
        unset: Collection[str] = ...,
        node: str | None = ...,
        base: int | None = ...,
        first: float | None = ...,
        watch: Duration | None = ...,
        never_take_back: bool = ...,
        **fields: Any,
    ) -> ConfigRelease:
        """Make one release of all given values. Returns when the nodes that answer run it, and have it on disk."""
    def override(
        self,
        values: Mapping[str, Any] | None = ...,
        /,
        *,
        ttl: Duration = ...,
        why: str = ...,
        node: str | None = ...,
        **fields: Any,
    ) -> ConfigRelease:
        """Set values above all layers for `ttl`, on `node` or on all nodes; without a majority, on reachable ones."""
    def rollback(self, release: int | None = ..., *, why: str = ...) -> ConfigRelease:
        """Return all sections to a release. Without a number, revert the trial or undo the last release."""
    def promote(self, *, why: str = ...) -> ConfigRelease:
        """Give the release on trial to all nodes at once."""
    def history(self, limit: int = ...) -> list[ConfigRelease]:
        """Return the releases that changed this section, newest first."""
    def diff(self, old: int, new: int | None = ...) -> list[ValueChange]:
        """Return this section's changes between two releases. `new` defaults to the stable release."""
    def explain(self, path: str, *, node: str = ...) -> dict[str, Any]:
        """Return a path's `value`, `layer`, `source`, `release`, `author` and `why`, and the layers `below`."""
    def reveal(self, path: str) -> Any:
        """Return a secret as plain data. With keys, the caller needs the rule `admin secrets.PATH`."""

class BlockingClientKv:
    @overload
    def get(
        self,
        key: str,
        *,
        returns: None = ...,
        consistency: Consistency = ...,
        max_age: Duration | None = ...,
        timeout: Duration | None = ...,
    ) -> ClientRow | None:
        """Return the row of `key`, or None."""
    @overload
    def get(
        self,
        key: str,
        *,
        returns: TypeForm[T___],
        consistency: Consistency = ...,
        max_age: Duration | None = ...,
        timeout: Duration | None = ...,
    ) -> T___ | None:
        """Return the row of `key`, or None."""
    def age(self, *, timeout: Duration | None = ...) -> float:
        """Return the maximum staleness of `local` reads at the node, in seconds; infinity if unknown."""
    @overload
    def list(
        self,
        prefix: str = ...,
        *,
        start: str = ...,
        limit: int = ...,
        returns: None = ...,
        consistency: Consistency = ...,
        max_age: Duration | None = ...,
        timeout: Duration | None = ...,
    ) -> RowList[ClientRow]:
        """Return the rows whose keys begin with `prefix`, in code point order."""
    @overload
    def list(
        self,
        prefix: str = ...,
        *,
        start: str = ...,
        limit: int = ...,
        returns: TypeForm[T___],
        consistency: Consistency = ...,
        max_age: Duration | None = ...,
        timeout: Duration | None = ...,
    ) -> ValueDict[T___]:
        """Return the rows whose keys begin with `prefix`, in code point order."""
    def put(
        self,
        key: str,
        value: Storable,
        *,
        ttl: Duration | None = ...,
        ephemeral: bool = ...,
        guard: Guarding | None = ...,
        timeout: Duration | None = ...,
    ) -> int:
        """Set `key`, and return the revision of the change once a majority has stored it."""
    @overload
    def update(
        self,
        key: str,
        kind: TypeForm[T___],
        function: Callable[[T___ | None], T___ | Awaitable[T___]],
        *,
        default: None = ...,
        ttl: Duration | None = ...,
        guard: Guarding | None = ...,
        timeout: Duration | None = ...,
    ) -> T___:
        """Replace the value of `key` atomically with `function(value)`, and return the new value."""
    @overload
    def update(
        self,
        key: str,
        kind: TypeForm[T___],
        function: Callable[[T___], T___ | Awaitable[T___]],
        *,
        default: T___,
        ttl: Duration | None = ...,
        guard: Guarding | None = ...,
        timeout: Duration | None = ...,
    ) -> T___:
        """Replace the value of `key` atomically with `function(value)`, and return the new value."""
    def delete(
        self, key: str, *, prefix: bool = ..., guard: Guarding | None = ..., timeout: Duration | None = ...
    ) -> Deletion:
        """Delete `key`, or with `prefix` all keys that begin with it."""
    def cas(
        self,
        key: str,
        value: Storable,
        *,
        ttl: Duration | None = ...,
        revision: int | None = ...,
        expected: Storable | None = ...,
        ephemeral: bool | None = ...,
        guard: Guarding | None = ...,
        timeout: Duration | None = ...,
    ) -> int:
        """Compare and set: write `key` only if it is unchanged. Return the new revision."""
    def txn(
        self,
        when: Iterable[Compare | Mapping[str, Any]] = ...,
        then: Iterable[Put | Delete | Get | Add | Mapping[str, Any]] = ...,
        otherwise: Iterable[Put | Delete | Get | Add | Mapping[str, Any]] = ...,
        *,
        ttl: Duration | None = ...,
        guard: Guarding | None = ...,
        timeout: Duration | None = ...,
    ) -> ClientTxnResult:
        """Run an atomic transaction. Conditions and operations may also be dicts, as `fdn kv txn` takes them."""
    def watch(self, key: str = ..., *, prefix: bool = ..., since: int = ...) -> Generator[ClientChange]:
        """Iterate over the changes of a key or prefix."""
    def wait(
        self, key: str, wanted: Callable[[ClientRow | None], bool], *, timeout: Duration | None = ...
    ) -> ClientRow | None:
        """Return the row of `key` as soon as `wanted(entry)` is true. The row of a missing key is None."""

class BlockingLiveConfig(Generic[_C_]):
    now: _C_
    def get(self) -> _C_:
        """Return `now`."""
    def watch(self) -> Generator[_C_]:
        """Yield the current snapshot, then the newest snapshot after each change, until the node stops."""
    def set(
        self,
        values: Mapping[str, Any] | None = ...,
        /,
        *,
        why: str = ...,
        unset: Collection[str] = ...,
        node: str | None = ...,
        base: int | None = ...,
        first: float | None = ...,
        watch: Duration | None = ...,
        never_take_back: bool = ...,
        **fields: Any,
    ) -> ConfigRelease:
        """Make one release of all given values. Returns when the nodes that answer run it, and have it on disk."""
    def override(
        self,
        values: Mapping[str, Any] | None = ...,
        /,
        *,
        ttl: Duration = ...,
        why: str = ...,
        node: str | None = ...,
        **fields: Any,
    ) -> ConfigRelease:
        """Set values above all layers for `ttl`, on `node` or on all nodes; without a majority, on reachable ones."""
    def rollback(self, release: int | None = ..., *, why: str = ...) -> ConfigRelease:
        """Return all sections to a release. Without a number, revert the trial or undo the last release."""
    def promote(self, *, why: str = ...) -> ConfigRelease:
        """Give the release on trial to all nodes at once."""
    def history(self, limit: int = ...) -> list[ConfigRelease]:
        """Return the releases that changed this section, newest first."""
    def diff(self, old: int, new: int | None = ...) -> list[ValueChange]:
        """Return this section's changes between two releases. `new` defaults to the stable release."""
    def explain(self, path: str, *, node: str = ...) -> dict[str, Any]:
        """Return a path's `value`, `layer`, `source`, `release`, `author` and `why`, and the layers `below`."""
    def reveal(self, path: str) -> Any:
        """Return a secret as plain data. With keys, the caller needs the rule `admin secrets.PATH`."""

class BlockingNodeService:
    name: str
    def __enter__(self) -> Self: ...
    def __exit__(self, *exception: object) -> None: ...
    def withdraw(self) -> None:
        """Stop serving, and cancel the running handlers. Repeated calls are harmless."""
    def drain(self) -> None:
        """Stop accepting calls, and return when the handlers have finished. Do not call it in one of them."""
    def close(self) -> None:
        """Alias of `withdraw`, for `contextlib.aclosing`."""

class BlockingHold:
    name: str
    token: int
    value: bytes
    attempt: int
    def __enter__(self) -> Self: ...
    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None: ...
    @property
    def state(self) -> LeaseState:
        """`safe`, `jeopardy` (renewals get no answer: finish or stop) or `expired` (lost or released)."""
    @property
    def guard(self) -> Guard:
        """The fencing condition that `kv.put(..., guard=hold)` sends with a write."""
    def states(self) -> Generator[LeaseState]:
        """Yield the current state and each change, up to `expired`."""
    def wait_lost(self) -> None:
        """Wait until the hold is lost or released."""
    def release(self, *, done: bool = ...) -> bool:
        """Release the hold. Repeated calls return the first result."""
    def proclaim(self, value: bytes | str) -> None:
        """Change the value that this holder publishes."""
    def close(self) -> None:
        """Release the hold. An unreleased item returns to its queue."""

class BlockingEventualCounter:
    def add(self, amount: int = ...) -> None:
        """Add `amount`, which may be negative."""
    def value(self) -> int:
        """Return the sum of the changes that this node has received."""

class BlockingEventualSet:
    def add(self, element: str) -> None:
        """Add `element` to the set."""
    def discard(self, element: str) -> None:
        """Remove `element`, if present. Adds that this node has not yet received survive."""
    def has(self, element: str) -> bool:
        """Return whether the local replica contains `element`."""
    def elements(self) -> set[str]:
        """All elements that this node knows."""

class BlockingEventualMap:
    def put(self, key: str, value: bytes | str) -> None:
        """Set `key` to `value`."""
    def delete(self, key: str) -> None:
        """Remove a key. Idempotent."""
    def get(self, key: str) -> bytes | None:
        """A key's value as this node knows it, or None."""
    def items(self) -> dict[str, bytes]:
        """All keys and values that this node knows."""

class BlockingItemBatch(list[BlockingHold]):
    def __enter__(self) -> Self: ...
    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None: ...

class BlockingTaskGroup(Generic[_R__]):
    name: str
    def progress(self) -> GroupProgress:
        """Count the group's tasks by state. The first call that finds a member `missing` logs a warning."""
    def results(self, timeout: Duration | None = ...) -> list[_R__]:
        """Wait until all tasks have ended, and return their results in the order of submission."""
    def cancel(self) -> int:
        """Cancel the unfinished tasks, and return their number."""
    def retry(self) -> int:
        """Run the failed tasks again, and return their number."""
