"""Aliases for the module names of earlier releases.

An alias is an empty module that forwards attribute look-ups, so both names give the same classes. The finder stands
last in `sys.meta_path`: any real module of the same name hides the alias.
"""

import importlib
import os
import sys
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Final

# Old and current package, and the modules that kept their own names.
_REGROUPED: Final = {
    ("fdn", "fdn.hosting"): ("installation loading own_process processes restarts running stop_signals"),
    ("fdn", "fdn.runtime.diagnostics"): ("call_site log_limit log_ring"),
    ("fdn", "fdn.scopes"): ("carried_deadlines context otel scope_blocks tracing"),
    ("fdn", "fdn.values"): (
        "addresses arrays durations moments raw_values sources tables text text_files toml_file units"
    ),
    ("fdn.cli", "fdn.services.dashboard.commands"): ("dashboard top top_screen"),
    ("fdn.cli", "fdn.services.doctor.commands"): (
        "bundle doctor node_checks security_checks service_checks source_checks"
    ),
    ("fdn.cli", "fdn.services.upgrade.commands"): ("rolling upgrade"),
    ("fdn.coordination", "fdn.coordination.job_queue"): ("failed_items item_retries queue queue_takers"),
    ("fdn.coordination", "fdn.coordination.key_value"): (
        "copying counter desired expiry keys_copy kv kv_requests paging rows updates watchers"
    ),
    ("fdn.coordination", "fdn.coordination.locks"): (
        "barrier claim_ages claim_problems claim_requests claim_waits claimable claims decider election latch "
        "leak_watch lease lease_keeper lock run_once semaphore singleton_timer"
    ),
    ("fdn.coordination", "fdn.coordination.raft_group"): (
        "autopilot_driver departure detours group lazy_consensus log_opening log_problems member raft_requests "
        "recovery rollback storage_driver vote_hand_over"
    ),
    ("fdn.coordination", "fdn.coordination.requests"): (
        "bridge direct errors messages permissions requester responder session splitting time_limit voter_probes"
    ),
    ("fdn.runtime", "fdn.runtime.clocks"): ("cron hybrid_clock schedule"),
    ("fdn.runtime", "fdn.runtime.control"): (
        "ask_all broadcasting control_bulk control_interface control_links control_plane control_requests "
        "data_side gathering member_sender request_fields responding"
    ),
    ("fdn.runtime", "fdn.runtime.data"): (
        "bulk_intake data_links data_plane data_routes governor lanes outlets relay_hop relayed relaying "
        "route_driver send_options sharing"
    ),
    ("fdn.runtime", "fdn.runtime.diagnostics"): (
        "facts folded_stacks inspection journal loaded_code redaction stall_watch"
    ),
    ("fdn.runtime", "fdn.runtime.links"): ("address_watch answering binding greeting link plane_limits sessions"),
    ("fdn.runtime", "fdn.runtime.loops"): ("fork loop_call pausing plane_thread pump storage_thread"),
    ("fdn.runtime", "fdn.runtime.membership"): (
        "admitting advising cluster_view duplicates identity joiner joining machine_load member_claims "
        "member_facts mesh_pacer overlays own_record sides view view_pacer"
    ),
    ("fdn.runtime", "fdn.runtime.parts"): ("backup_hooks hand_over part part_host part_stats trends"),
    ("fdn.services", "fdn.services.http"): ("catalog dns"),
    ("fdn.services.streams", "fdn.services.log"): (
        "batch_table catalog catch_up checksums disk hand_over holder incidents leader_requests logs messages "
        "pieces placement problems progress records replication settings store"
    ),
    ("fdn.services.tasks", "fdn.services.workflows"): ("flow replay steps"),
}

# Old module name to current name. A package's entry covers its modules.
MODULES: Final = {
    **{f"{old}.{name}": f"{new}.{name}" for (old, new), names in _REGROUPED.items() for name in names.split()},
    "consensus": "fdn.consensus",
    "consensus.lines": "fdn.consensus.claims",
    "consensus.lines.line": "fdn.consensus.claims.queue",
    "consensus.lines.lines": "fdn.consensus.claims.table",
    "fdn.cli.checks": "fdn.services.doctor.commands.machine_checks",
    "fdn.cli.federation": "fdn.services.federation.commands",
    "fdn.cli.holding": "fdn.cli.claim_commands",
    "fdn.cli.journal": "fdn.services.journal.commands",
    "fdn.cli.logs": "fdn.services.debug.commands",
    "fdn.cli.member_checks": "fdn.cli.cluster_problems",
    "fdn.cli.metrics": "fdn.services.metrics.commands",
    "fdn.cli.rolling.health": "fdn.services.upgrade.commands.rolling.restart_order",
    "fdn.cli.tending": "fdn.cli.service_health",
    "fdn.coordination.answerer": "fdn.coordination.requests.responder",
    "fdn.coordination.asker": "fdn.coordination.requests.requester",
    "fdn.coordination.duty": "fdn.coordination.locks.singleton_timer",
    "fdn.coordination.fitting": "fdn.coordination.requests.splitting",
    "fdn.coordination.judging": "fdn.coordination.requests.permissions",
    "fdn.coordination.leaderless.clock": "fdn.runtime.clocks.hybrid_clock",
    "fdn.coordination.line_requests": "fdn.coordination.locks.claim_requests",
    "fdn.coordination.line_waits": "fdn.coordination.locks.claim_waits",
    "fdn.coordination.once": "fdn.coordination.locks.run_once",
    "fdn.coordination.place": "fdn.coordination.raft_group.lazy_consensus",
    "fdn.coordination.questions": "fdn.coordination.requests.messages",
    "fdn.coordination.refusals": "fdn.coordination.requests.errors",
    "fdn.coordination.seat": "fdn.coordination.raft_group.member",
    "fdn.coordination.steering": "fdn.coordination.raft_group.autopilot_driver",
    "fdn.environments": "fdn.settings.environments",
    "fdn.handlers.workers": "fdn.handlers.handler_tasks",
    "fdn.local": "fdn.hosting.processes",
    "fdn.local.workers": "fdn.hosting.processes.node_supervisor",
    "fdn.messaging": "fdn.messages",
    "fdn.messaging.awareness": "fdn.messages.record_acks",
    "fdn.messaging.blobs": "fdn.blobs",
    "fdn.messaging.blobs.blob": "fdn.messages.blob",
    "fdn.messaging.blobs.outline": "fdn.messages.blob_outline",
    "fdn.messaging.blobs.reference": "fdn.messages.blob_reference",
    "fdn.messaging.callees": "fdn.handlers.callees",
    "fdn.messaging.calls": "fdn.calls.caller",
    "fdn.messaging.channel_report": "fdn.registry.system.channel_report",
    "fdn.messaging.client_probe": "fdn.calls.client_probe",
    "fdn.messaging.client_services": "fdn.calls.client_services",
    "fdn.messaging.deadlines": "fdn.messages.deadlines",
    "fdn.messaging.delivery": "fdn.events.delivery",
    "fdn.messaging.delivery.promise": "fdn.events.delivery.classes",
    "fdn.messaging.diagnostics": "fdn.registry.system.diagnostics",
    "fdn.messaging.directory": "fdn.messages.directory",
    "fdn.messaging.dispatch": "fdn.handlers.dispatch",
    "fdn.messaging.draining": "fdn.handlers.draining",
    "fdn.messaging.event_gateway": "fdn.events.gateway",
    "fdn.messaging.event_handlers": "fdn.events.handlers",
    "fdn.messaging.event_order": "fdn.events.key_order",
    "fdn.messaging.event_queue": "fdn.events.queue",
    "fdn.messaging.event_sequence": "fdn.events.sequence",
    "fdn.messaging.event_trees": "fdn.events.trees",
    "fdn.messaging.events": "fdn.events.service",
    "fdn.messaging.gateway": "fdn.calls.gateway",
    "fdn.messaging.guard": "fdn.handlers.guard",
    "fdn.messaging.injection": "fdn.handlers.injection",
    "fdn.messaging.inline_runs": "fdn.handlers.inline_runs",
    "fdn.messaging.interceptors": "fdn.messages.interceptors",
    "fdn.messaging.interests": "fdn.events.interests",
    "fdn.messaging.introspection": "fdn.registry.system.introspection",
    "fdn.messaging.jobs": "fdn.handlers.jobs",
    "fdn.messaging.local_subscriptions": "fdn.events.local_subscriptions",
    "fdn.messaging.loopback": "fdn.calls.loopback",
    "fdn.messaging.offers": "fdn.messages.offers",
    "fdn.messaging.open_calls": "fdn.calls.open_calls",
    "fdn.messaging.parts": "fdn.messages.attachments",
    "fdn.messaging.payloads": "fdn.messages.payloads",
    "fdn.messaging.proxy": "fdn.calls.proxy",
    "fdn.messaging.publisher": "fdn.events.publisher",
    "fdn.messaging.recent": "fdn.calls.recent",
    "fdn.messaging.relay": "fdn.calls.relay",
    "fdn.messaging.reporting": "fdn.messages.reporting",
    "fdn.messaging.request_items": "fdn.handlers.request_items",
    "fdn.messaging.results": "fdn.handlers.results",
    "fdn.messaging.retry": "fdn.calls.retry",
    "fdn.messaging.retry_budget": "fdn.calls.retry_budget",
    "fdn.messaging.round_trips": "fdn.registry.system.round_trips",
    "fdn.messaging.runner": "fdn.handlers.runner",
    "fdn.messaging.services": "fdn.handlers.services",
    "fdn.messaging.settled": "fdn.messages.settled",
    "fdn.messaging.stream_calls": "fdn.calls.stream_calls",
    "fdn.messaging.stream_flow": "fdn.handlers.stream_flow",
    "fdn.messaging.streams": "fdn.calls.streams",
    "fdn.messaging.subjects": "fdn.messages.subjects",
    "fdn.messaging.subscriptions": "fdn.events.subscriptions",
    "fdn.messaging.topology": "fdn.registry.system.topology",
    "fdn.messaging.ways": "fdn.calls.connector",
    "fdn.messaging.workers": "fdn.handlers.handler_tasks",
    "fdn.processes.workers": "fdn.hosting.processes.node_supervisor",
    "fdn.runtime.timers": "fdn.services.timers.service",
    "fdn.runtime.upgrade": "fdn.runtime.parts.upgrade_confirmation",
    "fdn.scaffold": "fdn.cli.scaffold",
    "fdn.services.balancing": "fdn.registry.balancing",
    "fdn.services.balancing.seat": "fdn.registry.balancing.backend",
    "fdn.services.consumers": "fdn.services.streams.consumers",
    "fdn.services.http_dns": "fdn.services.http.part",
    "fdn.services.outside": "fdn.services.http.part",
    "fdn.services.partitions.asking": "fdn.services.log.leader_requests",
    "fdn.services.registry": "fdn.registry",
    "fdn.services.registry.upkeep": "fdn.registry.own_services",
    "fdn.services.resilience": "fdn.registry.resilience",
    "fdn.services.restart": "fdn.services.upgrade",
    "fdn.services.restart.commands": "fdn.services.upgrade.commands.restart",
    "fdn.services.streams.log_backup": "fdn.services.log.backup",
    "fdn.services.system": "fdn.registry.system",
    "fdn.services.tasks.history": "fdn.services.tasks.workflow_rows",
    "fdn.settings.alerts": "fdn.services.alerts.settings",
    "fdn.settings.dashboard": "fdn.services.dashboard.settings",
    "fdn.settings.debug": "fdn.services.debug.settings",
    "fdn.settings.streaming": "fdn.services.log.settings",
    "fdn.settings.traces": "fdn.services.traces.settings",
    "fdn.stream_admin": "fdn.services.streams.api",
    "fdn.sync.handler_threads": "fdn.runner.threads",
    "fdn.sync.workers": "fdn.runner.threads",
    "fdn.work_decorators": "fdn.app",
    "topologies": "fdn.topologies",
    "topologies.client_server.guests": "fdn.topologies.client_server.attached",
    "transports": "fdn.transports",
}

# Old module name to its renamed classes.
CLASSES: Final = {
    "consensus.autopilot": {"Plan": "MembershipPlan"},
    "consensus.lines": {"Kind": "ClaimKind", "Line": "ClaimQueue", "Lines": "ClaimTable", "Refused": "ClaimRefused"},
    "consensus.lines.line": {"Line": "ClaimQueue"},
    "consensus.lines.lines": {"Lines": "ClaimTable"},
    "consensus.lines.operations": {"Kind": "ClaimKind", "Refused": "ClaimRefused"},
    "consensus.machine": {"State": "MachineState"},
    "consensus.machine.machine": {"State": "MachineState"},
    "consensus.machine.sessions": {"Session": "MachineSession", "Sessions": "MachineSessions"},
    "consensus.raft": {"Answer": "RequestResult", "Outcome": "RequestOutcome", "Role": "RaftRole"},
    "consensus.raft.interface": {"Answer": "RequestResult", "Outcome": "RequestOutcome", "Role": "RaftRole"},
    "consensus.registers": {"Store": "StoreCopy"},
    "consensus.registers.operation": {"Store": "StoreCopy"},
    "fdn.coordination.answerer": {"Answerer": "Responder"},
    "fdn.coordination.asker": {"Asker": "Requester", "Ways": "LeaderRoutes"},
    "fdn.coordination.duty": {"Duty": "SingletonTimer"},
    "fdn.coordination.line_requests": {"LineRequests": "ClaimRequests"},
    "fdn.coordination.line_waits": {"LineWaits": "ClaimWaits"},
    "fdn.coordination.place": {"Place": "LazyConsensus"},
    "fdn.coordination.questions": {"Ask": "QuestionKind"},
    "fdn.coordination.seat": {"Seat": "ConsensusMember"},
    "fdn.coordination.steering": {"Steering": "AutopilotDriver"},
    "fdn.local.workers": {"Order": "WorkerOptions", "Voice": "WorkerReporter", "Workers": "WorkerProcesses"},
    "fdn.messaging.awareness": {"Awareness": "RecordAcks"},
    "fdn.messaging.blobs.fetching": {"Transfer": "BlobFetch"},
    "fdn.messaging.blobs.holdings": {"Held": "HeldBlob", "Read": "BlobRead"},
    "fdn.messaging.delivery.frames": {"Ack": "DeliveryAck"},
    "fdn.messaging.delivery.intake": {"Intake": "DeliveryIntake"},
    "fdn.messaging.delivery.pump": {"Pump": "DeliveryPump"},
    "fdn.messaging.delivery.sender": {"Settled": "MessageSettled"},
    "fdn.messaging.delivery.window": {"Progress": "SettledNumbers"},
    "fdn.messaging.event_queue": {"Policy": "OverflowPolicy"},
    "fdn.messaging.guard": {"Guard": "AccessGuard"},
    "fdn.messaging.interests": {"Group": "QueueGroup", "Route": "SubjectRoute"},
    "fdn.messaging.loopback": {"Answers": "ReplySink"},
    "fdn.messaging.proxy": {"Verbs": "ProxyTarget"},
    "fdn.messaging.ways": {"Ways": "Connector"},
    "fdn.messaging.workers": {"Job": "WorkItem"},
    "fdn.services.balancing.seat": {"Seat": "Backend", "Seats": "Backends"},
    "fdn.services.outside": {"Outside": "HttpDns"},
    "fdn.services.partitions.asking": {"TenantAsker": "LeaderRequests"},
    "fdn.services.registry.upkeep": {"Upkeep": "OwnServices"},
    "fdn.work_decorators": {"WorkDecorators": "App"},
    "topologies.advisor": {"Changed": "TopologyInstalled", "Look": "Survey", "News": "BroadcastHeard"},
    "topologies.anti_entropy": {"Entry": "VersionedEntry", "Put": "LearnEntry"},
    "topologies.anti_entropy.interface": {"Put": "LearnEntry"},
    "topologies.anti_entropy.messages": {"Entry": "VersionedEntry", "Summary": "EntrySummary"},
    "topologies.client_server.guests": {"Guests": "AttachedClients"},
    "topologies.overlay": {"Disconnect": "DropLink"},
    "topologies.plumtree": {"MessageId": "BroadcastId"},
    "topologies.plumtree.messages": {"Announcement": "HeldBroadcast", "MessageId": "BroadcastId"},
    "topologies.plumtree.received": {"Received": "ReceivedIds"},
    "topologies.plumtree.store": {"Store": "BroadcastCache"},
    "topologies.relay": {"RelaySettings": "RouteSettings"},
    "topologies.relay.settings": {"RelaySettings": "RouteSettings"},
    "topologies.static": {"Static": "StaticOverlay"},
    "topologies.swim": {"Claim": "MemberClaim", "Leave": "LeaveCluster"},
    "topologies.swim.interface": {"Leave": "LeaveCluster"},
    "topologies.swim.messages": {"Claim": "MemberClaim"},
    "topologies.swim.probe": {"Relay": "ForwardAck"},
    "topologies.switching": {"Settled": "TopologyDecision"},
    "topologies.switching.messages": {"Settled": "TopologyDecision"},
    "transports.answers": {"Answers": "ListenerSender", "Outcome": "SendOutcome"},
    "transports.assembly": {"Assembly": "Reassembly", "Refusal": "TransferRefusal"},
    "transports.bulk": {"Piece": "TransferChunk"},
    "transports.shm.handles": {"Handle": "SegmentHandle", "Received": "ReceivedHandle"},
    "transports.shm.pool": {"Pool": "SegmentPool"},
    "transports.shm.probe": {"Probe": "ProbeFile"},
    "transports.zmq.reactor": {"Pump": "SocketPump"},
    "transports.zmq.watch": {"Watch": "TransportWatch"},
}


class AliasFinder:
    """Finds and loads the alias of a moved module."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        parent = name.rpartition(".")[0]
        below_alias = "__alias_of__" in getattr(sys.modules.get(parent), "__dict__", ())
        if not below_alias and not (name.startswith("fdn.") and name in MODULES):
            return None
        from importlib.util import find_spec

        if (current := find_spec(_current_name(name))) is None:
            return None
        is_package = current.submodule_search_locations is not None
        return ModuleSpec(name, self, is_package=is_package)  # type: ignore[arg-type]  # importlib.abc is slow to import

    def get_code(self, name: str) -> CodeType:
        """Return the program that `python -m NAME` runs."""
        return compile(f"__import__('runpy').run_module({_current_name(name)!r}, run_name='__main__')", name, "exec")

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        _forward(module)


def forward_top_level(name: str) -> None:
    """Make the top-level package `name` an alias, unless the user has a folder of that name.

    Python prefers an installed package to a folder without `__init__.py`, even if the folder comes first in `sys.path`.
    """
    folders = [
        folder
        for folder in (os.path.abspath(os.path.join(entry, name)) for entry in sys.path)
        if os.path.isdir(folder) and not os.path.exists(os.path.join(folder, "__init__.py"))
    ]
    _forward(sys.modules[name])
    sys.modules[name].__path__ = folders


def _current_name(name: str) -> str:
    if name in MODULES:
        return MODULES[name]
    parent, _, last = name.rpartition(".")
    return f"{_current_name(parent)}.{last}"


def _forward(alias: ModuleType) -> None:
    target = importlib.import_module(_current_name(alias.__name__))
    renamed = CLASSES.get(alias.__name__, {})

    def look_up(name: str) -> object:
        value = getattr(target, renamed.get(name, name))
        if isinstance(value, ModuleType) and value.__name__ == f"{target.__name__}.{name}":
            return importlib.import_module(f"{alias.__name__}.{name}")  # the submodule's alias, or the user's module
        return value

    vars(alias).update(
        __alias_of__=target.__name__,
        __all__=(*target.__all__, *renamed),
        __dir__=lambda: [*dir(target), *renamed],
        __doc__=target.__doc__,
        __getattr__=look_up,
    )
