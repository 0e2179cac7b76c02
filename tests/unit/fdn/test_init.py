"""The public API, frozen: what changes here changes for every user, and gets its line in CHANGELOG."""

import subprocess
import sys

import pytest

import fdn

PUBLIC_API = {
    "ActorContext": "fdn.services.actors.context",
    "ActorInfo": "fdn.services.actors.requests",
    "Actors": "fdn.services.actors.api",
    "CodeIndex": "fdn.services.code.api",
    "GroupProgress": "fdn.services.tasks.infos",
    "Healing": "fdn.services.healing.api",
    "Models": "fdn.services.models.api",
    "ProblemReader": "fdn.services.alerts.api",
    "RetryAfter": "fdn.services.tasks.context",
    "SelfTuning": "fdn.services.tuning.api",
    "FunctionRun": "fdn.messages.interceptors",
    "Add": "fdn.consensus.machine.commands",
    "App": "fdn.app",
    "AsyncResult": "fdn.services.tasks.face.celery_api",
    "BadRequest": "fdn.errors",
    "Barrier": "fdn.coordination.locks.barrier",
    "Blob": "fdn.messages.blob",
    "Cancelled": "fdn.errors",
    "Check": "fdn.registry.check",
    "Child": "fdn.services.supervision.api",
    "ChildContext": "fdn.services.supervision.declaration",
    "ChildDeath": "fdn.services.supervision.requests",
    "ChildInfo": "fdn.services.supervision.requests",
    "ChildTree": "fdn.services.supervision.api",
    "Children": "fdn.services.supervision.api",
    "Client": "fdn.client.client",
    "ClientChange": "fdn.client.kv",
    "ClientClaim": "fdn.client.client_lock",
    "ClientContext": "fdn.client.handlers",
    "ClientEvent": "fdn.client.inbox",
    "ClientKv": "fdn.client.kv",
    "ClientRow": "fdn.client.kv",
    "ClientService": "fdn.client.streams",
    "ClientStream": "fdn.client.streams",
    "ClientSubscription": "fdn.client.streams",
    "ClientTxnResult": "fdn.client.kv",
    "ClusterAnswers": "fdn.runtime.control.ask_all",
    "ClusterConfig": "fdn.services.config.api",
    "Compacted": "fdn.errors",
    "Compare": "fdn.consensus.machine.commands",
    "Config": "fdn.services.config.declaration",
    "ConfigError": "fdn.errors",
    "ConfigRelease": "fdn.services.config.requests",
    "Conflict": "fdn.errors",
    "Context": "fdn.scopes.context",
    "Corrupt": "fdn.errors",
    "Counter": "fdn.coordination.key_value.counter",
    "DeadlineExceeded": "fdn.errors",
    "Delete": "fdn.consensus.machine.commands",
    "Denied": "fdn.errors",
    "DrainReport": "fdn.handlers.draining",
    "DurableEvent": "fdn.services.streams.consumers.event",
    "DurableSubscription": "fdn.services.streams.consumers.subscription",
    "Election": "fdn.coordination.locks.election",
    "Error": "fdn.errors",
    "Event": "fdn.events.subscriptions",
    "EventBatch": "fdn.receiving.delivery",
    "Eventual": "fdn.coordination.eventual",
    "EventualCounter": "fdn.coordination.eventual",
    "EventualMap": "fdn.coordination.eventual",
    "EventualSet": "fdn.coordination.eventual",
    "Fact": "fdn.runtime.diagnostics.facts",
    "Gap": "fdn.events.queue",
    "Gate": "fdn.coordination.locks.latch",
    "Get": "fdn.consensus.machine.commands",
    "Health": "fdn.registry.instance",
    "Hold": "fdn.coordination.locks.claims",
    "Incoming": "fdn.messages.interceptors",
    "Instance": "fdn.registry.instance",
    "Interceptor": "fdn.messages.interceptors",
    "ItemBatch": "fdn.coordination.job_queue.item_batch",
    "KeyChange": "fdn.consensus.machine.history",
    "KeyValue": "fdn.consensus.machine.commands",
    "Kv": "fdn.coordination.key_value.kv",
    "Latch": "fdn.coordination.locks.latch",
    "Leader": "fdn.coordination.locks.election",
    "LeaseState": "fdn.coordination.locks.lease",
    "LiveConfig": "fdn.services.config.api",
    "Lock": "fdn.coordination.locks.lock",
    "Member": "fdn.runtime.membership.view",
    "Metrics": "fdn.metrics.api",
    "MissingAnswer": "fdn.runtime.control.ask_all",
    "NoQuorum": "fdn.errors",
    "Node": "fdn.node",
    "NodeService": "fdn.verbs.services",
    "NodeStats": "fdn.verbs.stats",
    "NotFound": "fdn.errors",
    "NotLeader": "fdn.errors",
    "Observer": "fdn.messages.observers",
    "Operator": "fdn.consensus.machine.commands",
    "Outgoing": "fdn.messages.interceptors",
    "Overloaded": "fdn.errors",
    "Pattern": "fdn.events.patterns.pattern",
    "PatternMatch": "fdn.events.patterns.matcher",
    "PatternWatch": "fdn.events.patterns.watch",
    "PendingMove": "fdn.runtime.parts.hand_over",
    "Policy": "fdn.settings.policy",
    "Problem": "fdn.warnings.problems",
    "ProblemList": "fdn.warnings.problems",
    "Property": "fdn.consensus.machine.commands",
    "Published": "fdn.messages.published",
    "Put": "fdn.consensus.machine.commands",
    "Queue": "fdn.coordination.job_queue.queue",
    "QuorumRegisters": "fdn.coordination.quorum",
    "QuorumRow": "fdn.coordination.quorum",
    "Registry": "fdn.registry.service",
    "RemoteError": "fdn.errors",
    "Reply": "fdn.values.replies",
    "RetireReport": "fdn.runtime.parts.hand_over",
    "Retry": "fdn.calls.retry",
    "RwLock": "fdn.coordination.locks.lock",
    "Secret": "fdn.services.config.declaration",
    "Semaphore": "fdn.coordination.locks.semaphore",
    "Sequence": "fdn.coordination.key_value.counter",
    "Settings": "fdn.settings.node",
    "SoftTimeout": "fdn.errors",
    "Span": "fdn.scopes.tracing",
    "Stream": "fdn.calls.reply_stream",
    "StreamAdmin": "fdn.services.streams.api",
    "StreamInfo": "fdn.services.streams.requests",
    "StreamSettings": "fdn.settings.streams",
    "Subscription": "fdn.events.subscriptions",
    "Supervisor": "fdn.services.supervision.api",
    "Flow": "fdn.services.workflows.flow",
    "StepInfo": "fdn.services.tasks.infos",
    "TaskContext": "fdn.services.tasks.context",
    "TaskCounts": "fdn.services.tasks.infos",
    "TaskGroup": "fdn.services.tasks.face.groups",
    "TaskInfo": "fdn.services.tasks.infos",
    "TaskProgress": "fdn.services.tasks.infos",
    "TaskRun": "fdn.services.tasks.face.task_run",
    "TaskSchedule": "fdn.services.tasks.infos",
    "Tasks": "fdn.services.tasks.face.api",
    "Topology": "fdn.registry.system.topology",
    "TxnResult": "fdn.consensus.machine.commands",
    "Unreachable": "fdn.errors",
    "VersionMismatch": "fdn.errors",
    "WorkerDied": "fdn.errors",
    "WorkerTimeout": "fdn.errors",
    "carry": "fdn.scopes.tracing",
    "current_span": "fdn.scopes.tracing",
    "deadline": "fdn.scopes.context",
    "headers": "fdn.scopes.context",
    "idempotent": "fdn.handlers.services",
    "in_share": "fdn.services.config.declaration",
    "keep_trace": "fdn.messages.spans",
    "option": "fdn.services.config.declaration",
    "register_codec": "fdn.messages.codec_registration",
    "shared_task": "fdn.services.tasks.face.decorator",
    "task_stub": "fdn.services.tasks.face.task_function",
    "trace": "fdn.scopes.tracing",
}


def test_api_is_frozen():
    assert fdn.__all__ == tuple(sorted(PUBLIC_API))


@pytest.mark.parametrize(("name", "home"), PUBLIC_API.items())
def test_name_comes_from_its_home(name: str, home: str):
    value = getattr(fdn, name)
    assert (value.__module__, value.__name__) == (home, name)
    assert name in dir(fdn)
    assert vars(fdn)[name] is value  # kept: the second look-up is a plain one


@pytest.mark.parametrize("room", ["sync", "testing"])
def test_rooms_are_there_without_being_imported(room: str):
    look = f"import fdn, sys; assert 'fdn.{room}' not in sys.modules; assert fdn.{room}.__name__ == 'fdn.{room}'"
    subprocess.run([sys.executable, "-c", look], check=True, timeout=30)


def test_errors_are_one_tree():
    errors = [getattr(fdn, name) for name, home in PUBLIC_API.items() if home == "fdn.errors"]
    assert all(issubclass(error, fdn.Error) for error in errors)
    assert issubclass(fdn.DeadlineExceeded, TimeoutError)


def test_unknown_name_is_an_attribute_error_that_lists_the_known():
    with pytest.raises(AttributeError, match=r"no attribute 'Cluster'; its public names: .*App, .*, deadline"):
        fdn.Cluster  # noqa: B018


def test_version_is_a_release():
    assert all(part.isdigit() for part in fdn.__version__.split("."))
