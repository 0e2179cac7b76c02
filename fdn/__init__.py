"""Nodes that find each other, call each other and survive a dead machine: one library, no server to operate.

The names below are the public API. Each is imported when first used, so that the command line and the thin client
start without the node.
"""

import _thread
import importlib
import os
import sys
from typing import TYPE_CHECKING, Final

if sys.platform == "win32":
    raise ImportError("fdn needs Linux or macOS; on Windows, run it in WSL")

if TYPE_CHECKING:
    from fdn import sync as sync
    from fdn import testing as testing
    from fdn import types as types
    from fdn.app import App
    from fdn.calls.reply_stream import Stream
    from fdn.calls.retry import Retry
    from fdn.client.client import Client
    from fdn.client.client_lock import ClientClaim
    from fdn.client.handlers import ClientContext
    from fdn.client.inbox import ClientEvent
    from fdn.client.kv import ClientChange, ClientKv, ClientRow, ClientTxnResult
    from fdn.client.streams import ClientService, ClientStream, ClientSubscription
    from fdn.consensus.machine.commands import Add, Compare, Delete, Get, KeyValue, Operator, Property, Put, TxnResult
    from fdn.consensus.machine.history import KeyChange
    from fdn.coordination.eventual import Eventual, EventualCounter, EventualMap, EventualSet
    from fdn.coordination.job_queue.item_batch import ItemBatch
    from fdn.coordination.job_queue.queue import Queue
    from fdn.coordination.key_value.counter import Counter, Sequence
    from fdn.coordination.key_value.kv import Kv
    from fdn.coordination.locks.barrier import Barrier
    from fdn.coordination.locks.claims import Hold
    from fdn.coordination.locks.election import Election, Leader
    from fdn.coordination.locks.latch import Gate, Latch
    from fdn.coordination.locks.lease import LeaseState
    from fdn.coordination.locks.lock import Lock, RwLock
    from fdn.coordination.locks.semaphore import Semaphore
    from fdn.coordination.quorum import QuorumRegisters, QuorumRow
    from fdn.errors import (
        BadRequest,
        Cancelled,
        Compacted,
        ConfigError,
        Conflict,
        Corrupt,
        DeadlineExceeded,
        Denied,
        Error,
        NoQuorum,
        NotFound,
        NotLeader,
        Overloaded,
        RemoteError,
        SoftTimeout,
        Unreachable,
        VersionMismatch,
        WorkerDied,
        WorkerTimeout,
    )
    from fdn.events.patterns.matcher import PatternMatch
    from fdn.events.patterns.pattern import Pattern
    from fdn.events.patterns.watch import PatternWatch
    from fdn.events.queue import Gap
    from fdn.events.subscriptions import Event, Subscription
    from fdn.handlers.draining import DrainReport
    from fdn.handlers.services import idempotent
    from fdn.messages.blob import Blob
    from fdn.messages.codec_registration import register_codec
    from fdn.messages.interceptors import FunctionRun, Incoming, Interceptor, Outgoing
    from fdn.messages.observers import Observer
    from fdn.messages.published import Published
    from fdn.messages.spans import keep_trace
    from fdn.metrics.api import Metrics
    from fdn.node import Node
    from fdn.receiving.delivery import EventBatch
    from fdn.registry.check import Check
    from fdn.registry.instance import Health, Instance
    from fdn.registry.service import Registry
    from fdn.registry.system.topology import Topology
    from fdn.runtime.control.ask_all import ClusterAnswers, MissingAnswer
    from fdn.runtime.diagnostics.facts import Fact
    from fdn.runtime.membership.view import Member
    from fdn.runtime.parts.hand_over import PendingMove, RetireReport
    from fdn.scopes.context import Context, deadline, headers
    from fdn.scopes.tracing import Span, carry, current_span, trace
    from fdn.services.actors.api import Actors
    from fdn.services.actors.context import ActorContext
    from fdn.services.actors.requests import ActorInfo
    from fdn.services.alerts.api import ProblemReader
    from fdn.services.code.api import CodeIndex
    from fdn.services.config.api import ClusterConfig, ConfigRelease, LiveConfig
    from fdn.services.config.declaration import Config, Secret, in_share, option
    from fdn.services.healing.api import Healing
    from fdn.services.models.api import Models
    from fdn.services.streams.api import StreamAdmin, StreamInfo
    from fdn.services.streams.consumers.event import DurableEvent
    from fdn.services.streams.consumers.subscription import DurableSubscription
    from fdn.services.supervision.api import Child, Children, ChildTree, Supervisor
    from fdn.services.supervision.declaration import ChildContext
    from fdn.services.supervision.requests import ChildDeath, ChildInfo
    from fdn.services.tasks.context import RetryAfter, TaskContext
    from fdn.services.tasks.face.api import Tasks
    from fdn.services.tasks.face.celery_api import AsyncResult
    from fdn.services.tasks.face.decorator import shared_task
    from fdn.services.tasks.face.groups import TaskGroup
    from fdn.services.tasks.face.task_function import task_stub
    from fdn.services.tasks.face.task_run import TaskRun
    from fdn.services.tasks.infos import GroupProgress, StepInfo, TaskCounts, TaskInfo, TaskProgress, TaskSchedule
    from fdn.services.tuning.api import SelfTuning
    from fdn.services.workflows.flow import Flow
    from fdn.settings.node import Settings
    from fdn.settings.policy import Policy
    from fdn.settings.streams import StreamSettings
    from fdn.values.replies import Reply
    from fdn.verbs.services import NodeService
    from fdn.verbs.stats import NodeStats
    from fdn.warnings.problems import Problem, ProblemList

__all__ = (
    "ActorContext",
    "ActorInfo",
    "Actors",
    "Add",
    "App",
    "AsyncResult",
    "BadRequest",
    "Barrier",
    "Blob",
    "Cancelled",
    "Check",
    "Child",
    "ChildContext",
    "ChildDeath",
    "ChildInfo",
    "ChildTree",
    "Children",
    "Client",
    "ClientChange",
    "ClientClaim",
    "ClientContext",
    "ClientEvent",
    "ClientKv",
    "ClientRow",
    "ClientService",
    "ClientStream",
    "ClientSubscription",
    "ClientTxnResult",
    "ClusterAnswers",
    "ClusterConfig",
    "CodeIndex",
    "Compacted",
    "Compare",
    "Config",
    "ConfigError",
    "ConfigRelease",
    "Conflict",
    "Context",
    "Corrupt",
    "Counter",
    "DeadlineExceeded",
    "Delete",
    "Denied",
    "DrainReport",
    "DurableEvent",
    "DurableSubscription",
    "Election",
    "Error",
    "Event",
    "EventBatch",
    "Eventual",
    "EventualCounter",
    "EventualMap",
    "EventualSet",
    "Fact",
    "Flow",
    "FunctionRun",
    "Gap",
    "Gate",
    "Get",
    "GroupProgress",
    "Healing",
    "Health",
    "Hold",
    "Incoming",
    "Instance",
    "Interceptor",
    "ItemBatch",
    "KeyChange",
    "KeyValue",
    "Kv",
    "Latch",
    "Leader",
    "LeaseState",
    "LiveConfig",
    "Lock",
    "Member",
    "Metrics",
    "MissingAnswer",
    "Models",
    "NoQuorum",
    "Node",
    "NodeService",
    "NodeStats",
    "NotFound",
    "NotLeader",
    "Observer",
    "Operator",
    "Outgoing",
    "Overloaded",
    "Pattern",
    "PatternMatch",
    "PatternWatch",
    "PendingMove",
    "Policy",
    "Problem",
    "ProblemList",
    "ProblemReader",
    "Property",
    "Published",
    "Put",
    "Queue",
    "QuorumRegisters",
    "QuorumRow",
    "Registry",
    "RemoteError",
    "Reply",
    "RetireReport",
    "Retry",
    "RetryAfter",
    "RwLock",
    "Secret",
    "SelfTuning",
    "Semaphore",
    "Sequence",
    "Settings",
    "SoftTimeout",
    "Span",
    "StepInfo",
    "Stream",
    "StreamAdmin",
    "StreamInfo",
    "StreamSettings",
    "Subscription",
    "Supervisor",
    "TaskContext",
    "TaskCounts",
    "TaskGroup",
    "TaskInfo",
    "TaskProgress",
    "TaskRun",
    "TaskSchedule",
    "Tasks",
    "Topology",
    "TxnResult",
    "Unreachable",
    "VersionMismatch",
    "WorkerDied",
    "WorkerTimeout",
    "carry",
    "current_span",
    "deadline",
    "headers",
    "idempotent",
    "in_share",
    "keep_trace",
    "option",
    "register_codec",
    "shared_task",
    "task_stub",
    "trace",
)

# The build reads this too (setup.cfg), so it must stay a plain string.
__version__ = "0.7.0"

# The public names of each module. A name of `__all__` that is missing here comes from `fdn.errors`.
_NAMES: Final = {
    "fdn.app": "App",
    "fdn.calls.reply_stream": "Stream",
    "fdn.calls.retry": "Retry",
    "fdn.client.client": "Client",
    "fdn.client.client_lock": "ClientClaim",
    "fdn.client.handlers": "ClientContext",
    "fdn.client.inbox": "ClientEvent",
    "fdn.client.kv": "ClientChange ClientKv ClientRow ClientTxnResult",
    "fdn.client.streams": "ClientService ClientStream ClientSubscription",
    "fdn.consensus.machine.commands": "Add Compare Delete Get KeyValue Operator Property Put TxnResult",
    "fdn.consensus.machine.history": "KeyChange",
    "fdn.coordination.eventual": "Eventual EventualCounter EventualMap EventualSet",
    "fdn.coordination.job_queue.item_batch": "ItemBatch",
    "fdn.coordination.job_queue.queue": "Queue",
    "fdn.coordination.key_value.counter": "Counter Sequence",
    "fdn.coordination.key_value.kv": "Kv",
    "fdn.coordination.locks.barrier": "Barrier",
    "fdn.coordination.locks.claims": "Hold",
    "fdn.coordination.locks.election": "Election Leader",
    "fdn.coordination.locks.latch": "Gate Latch",
    "fdn.coordination.locks.lease": "LeaseState",
    "fdn.coordination.locks.lock": "Lock RwLock",
    "fdn.coordination.locks.semaphore": "Semaphore",
    "fdn.coordination.quorum": "QuorumRegisters QuorumRow",
    "fdn.events.patterns.matcher": "PatternMatch",
    "fdn.events.patterns.pattern": "Pattern",
    "fdn.events.patterns.watch": "PatternWatch",
    "fdn.events.queue": "Gap",
    "fdn.events.subscriptions": "Event Subscription",
    "fdn.handlers.draining": "DrainReport",
    "fdn.handlers.services": "idempotent",
    "fdn.messages.blob": "Blob",
    "fdn.messages.codec_registration": "register_codec",
    "fdn.messages.interceptors": "FunctionRun Incoming Interceptor Outgoing",
    "fdn.messages.observers": "Observer",
    "fdn.messages.published": "Published",
    "fdn.messages.spans": "keep_trace",
    "fdn.metrics.api": "Metrics",
    "fdn.node": "Node",
    "fdn.receiving.delivery": "EventBatch",
    "fdn.registry.check": "Check",
    "fdn.registry.instance": "Health Instance",
    "fdn.registry.service": "Registry",
    "fdn.registry.system.topology": "Topology",
    "fdn.runtime.control.ask_all": "ClusterAnswers MissingAnswer",
    "fdn.runtime.diagnostics.facts": "Fact",
    "fdn.runtime.membership.view": "Member",
    "fdn.runtime.parts.hand_over": "PendingMove RetireReport",
    "fdn.scopes.context": "Context deadline headers",
    "fdn.scopes.tracing": "Span carry current_span trace",
    "fdn.services.actors.api": "Actors",
    "fdn.services.actors.context": "ActorContext",
    "fdn.services.actors.requests": "ActorInfo",
    "fdn.services.alerts.api": "ProblemReader",
    "fdn.services.code.api": "CodeIndex",
    "fdn.services.config.api": "ClusterConfig ConfigRelease LiveConfig",
    "fdn.services.config.declaration": "Config Secret in_share option",
    "fdn.services.healing.api": "Healing",
    "fdn.services.models.api": "Models",
    "fdn.services.streams.api": "StreamAdmin StreamInfo",
    "fdn.services.streams.consumers.event": "DurableEvent",
    "fdn.services.streams.consumers.subscription": "DurableSubscription",
    "fdn.services.supervision.api": "Child ChildTree Children Supervisor",
    "fdn.services.supervision.declaration": "ChildContext",
    "fdn.services.supervision.requests": "ChildDeath ChildInfo",
    "fdn.services.tasks.context": "RetryAfter TaskContext",
    "fdn.services.tasks.face.api": "Tasks",
    "fdn.services.tasks.face.celery_api": "AsyncResult",
    "fdn.services.tasks.face.decorator": "shared_task",
    "fdn.services.tasks.face.groups": "TaskGroup",
    "fdn.services.tasks.face.task_function": "task_stub",
    "fdn.services.tasks.face.task_run": "TaskRun",
    "fdn.services.tasks.infos": "GroupProgress StepInfo TaskCounts TaskInfo TaskProgress TaskSchedule",
    "fdn.services.tuning.api": "SelfTuning",
    "fdn.services.workflows.flow": "Flow",
    "fdn.settings.node": "Settings",
    "fdn.settings.policy": "Policy",
    "fdn.settings.streams": "StreamSettings",
    "fdn.values.replies": "Reply",
    "fdn.verbs.services": "NodeService",
    "fdn.verbs.stats": "NodeStats",
    "fdn.warnings.problems": "Problem ProblemList",
}
_DEFINING_MODULES: Final = {name: module for module, names in _NAMES.items() for name in names.split()}

_SUBPACKAGES: Final = ("sync", "testing", "types")
_IMPORT_WAIT_S: Final = 10.0
_import_locks: Final[dict[int, _thread.RLock]] = {}  # by process id, because a fork may copy a held lock


def __getattr__(name: str) -> object:
    if name in _SUBPACKAGES:
        return _import_in_turn(f"fdn.{name}")  # the import also makes it an attribute of `fdn`
    if name not in __all__:
        raise AttributeError(f"module 'fdn' has no attribute {name!r}; its public names: {', '.join(__all__)}")
    value = getattr(_import_in_turn(_DEFINING_MODULES.get(name, "fdn.errors")), name)
    globals()[name] = value  # later look-ups bypass `__getattr__`
    return value


def _import_in_turn(module: str) -> object:
    """Import the module of a lazy name, on one thread at a time.

    Python locks each module separately. Two threads that enter one package through different modules can deadlock, or
    see a half-imported module. The wait has a limit, because this thread may hold a module that the other one needs.
    """
    lock = _import_locks.setdefault(os.getpid(), _thread.RLock())
    is_locked = lock.acquire(timeout=_IMPORT_WAIT_S)
    try:
        return importlib.import_module(module)
    finally:
        if is_locked:
            lock.release()


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
