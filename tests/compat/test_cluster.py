"""The 2.0 names, between this process and a second one that also uses `fdn.foundation`."""

import sys

import pytest

import fdn
from fdn.foundation import (
    BEAM,
    OK,
    Channels,
    Config,
    Context,
    Coordination,
    Discovery,
    Err,
    Events,
    Foundation,
    Intelligence,
    Ok,
    ServiceRegistry,
    Telemetry,
    Topology,
    current_pid,
    receive,
)
from fdn.hosting.processes.launcher import launch

WAIT_MS = 60_000
BATCH = ["capture", "processing", "batch_size"]
PEER = """
import functools, sys, time, fdn
from fdn import foundation
from fdn.foundation import *

def run(name, arguments, options):
    Foundation.node().kv.get("founded", timeout=60)
    result = functools.reduce(getattr, name.split("."), foundation)(*arguments, **options)
    return result.unwrap() if isinstance(result, Ok | Err) else result[0] if isinstance(result, tuple) else result

def header(name, context: fdn.Context):
    return context.headers[name]

Foundation.initialize(name="n2", join=[sys.argv[1]], parts={"config": {"check_timeout_s": 60}}).unwrap()
ServiceRegistry.register_mesh_service("peer", run).unwrap()
ServiceRegistry.register_mesh_service("header", header).unwrap()
ServiceRegistry.register_mesh_service("double", lambda n: 2 * n, ["math", "gpu"], labels={"zone": "eu"}).unwrap()
ServiceRegistry.register_mesh_service("inbox", current_pid(), ["mail"]).unwrap()
Channels.subscribe("coordination").unwrap()
while not Channels.send_message("coordination", "n1", "ready"):
    time.sleep(0.01)
while True:
    Channels.send_message("coordination", "n1", ["echo", receive(240_000)]).unwrap()
"""


@pytest.fixture(scope="module")
def peer():
    Foundation.shutdown()
    Foundation.initialize(name="n1", parts={"config": {"check_timeout_s": 60}}).unwrap()
    node = Foundation.node()
    node.kv.put("founded", "", timeout=60)
    Channels.subscribe("coordination")
    with launch([sys.executable, "-c", PEER, node.endpoint]):
        try:
            assert receive(WAIT_MS) == ("channel_message", "coordination", "ready")
            while not node.registry.instances("inbox"):
                node.ping("n2", timeout=60)
            yield lambda name, *arguments, **options: node.call("peer", [name, arguments, options], timeout=60)
        finally:
            Foundation.shutdown()


@pytest.fixture(autouse=True)
def _empty_mailbox(peer):
    current_pid().mailbox.clear()


def test_update_is_local_and_set_cluster_wide_is_not(peer):
    Config.subscribe()
    peer("Config.set_cluster_wide", BATCH, 5)
    assert receive(WAIT_MS) == ("config_notification", ("config_updated", BATCH, 5))
    Config.unsubscribe()
    assert Config.get_with_consensus(BATCH, timeout=WAIT_MS) == Ok(5)
    assert Config.get_with_consensus(BATCH[:2], timeout=WAIT_MS) == Config.get(BATCH[:2])
    Config.update(BATCH, 6)
    assert (peer("Config.get", BATCH), Config.get_with_consensus(BATCH).error.context["agreeing"]) == (5, 1)
    peer("Config.update", BATCH, 7)
    conflicts = Intelligence.create_adaptive_infrastructure().value["conflicts"]
    assert conflicts == {"capture.processing.batch_size": {"n1": 6, "n2": 7}}
    assert Config.resolve_config_conflicts("timestamp_wins") == Ok({"capture.processing.batch_size": 7})
    assert Config.update(BATCH, 8) == Config.enable_cluster_wide_sync() == Config.update(BATCH, 9) == OK
    assert Config.get_with_consensus(BATCH, required_nodes="all", timeout=WAIT_MS) == Ok(9)
    assert Config.enable_adaptive_config().value["learning"] == "foundation.ai.planning.sampling_rate"
    Foundation.node().ask("n1", "fdn.config.learn", {})


def test_events_cross_the_cluster(peer):
    with Events.subscribe_cluster_wide("paid").value:
        peer("Events.emit_distributed", "other", 0)
        number = peer("Events.emit_distributed", "paid", {"order": 7})
        tag, event = receive(WAIT_MS)
    assert (tag, event.event_id, event.data, event.node) == ("distributed_event", number, {"order": 7}, "n2")
    assert Events.emit_distributed("paid", print).error.error_type == "invalid_input"
    Events.enable_intelligent_correlation()
    with fdn.trace() as span:
        assert Events.debug_new_event("t", 1).correlation_id == span.trace_id
    Events.enable_distributed_correlation()
    peer("Config.reset")
    while not Events.query(event_type="config_reset").value:
        peer("Foundation.available")
    assert Events.query(event_type="config_reset").value[0].node == "n2"


def test_metrics_are_merged(peer):
    Telemetry.emit_gauge(["depth"], 2)
    peer("Telemetry.emit_gauge", ["depth"], 4)
    merged = [Telemetry.get_cluster_metrics(each).value["metrics"]["depth"] for each in ("sum", "avg", "min", "max")]
    assert merged == [6, 3, 2, 4]
    Telemetry.enable_cluster_aggregation()
    assert Telemetry.get_metrics().value["cluster"]["nodes"] == ["n1", "n2"]
    assert all(isinstance(each, fdn.Problem) for each in Telemetry.detect_performance_anomalies().value)


def test_services_are_found_and_called(peer):
    assert [each.service for each in ServiceRegistry.discover_services("gpu").value] == ["double"]
    assert (
        Discovery.discover_services(capabilities=["gpu", "mail"]) == Discovery.discover_services(nodes=["n9"]) == Ok([])
    )
    assert Discovery.get_service_health("double") == Ok({"n2": "healthy"})
    assert ServiceRegistry.route_to_best_instance("double", {"zone": "eu"}).value.node_name == "n2"
    assert ServiceRegistry.route_to_best_instance("double")
    assert ServiceRegistry.route_to_best_instance("double", {"zone": "us"}).error.error_type == "service_not_found"
    assert Intelligence.coordinate_work(range(5), "double") == Ok([0, 2, 4, 6, 8])
    assert Intelligence.coordinate_ai_inference(["double", "double", "header"], 4) == Ok(8)
    assert Intelligence.coordinate_ai_inference(["header"], 4, fallback="double") == Ok(8)
    assert Context.with_global_context({"user": 7}, lambda: Foundation.node().call("header", "user")) == "7"


def test_channels_reach_each_kind_of_destination(peer):
    for destination in (("service", "inbox"), ("capability", "mail"), "n2"):
        assert Channels.send_message("coordination", destination, {"a": [1]}) == OK
        sent = ["channel_message", "coordination", {"a": [1]}] if destination == "n2" else {"a": [1]}
        assert receive(WAIT_MS) == ("channel_message", "coordination", ["echo", sent])
    assert Channels.send_message("data", "n9", 1).error.error_type == "data_not_found"
    assert Channels.configure_routing({"audit": {"delivery": "often"}}).error.error_type == "invalid_input"
    assert Channels.configure_routing({"audit": {"delivery": "guaranteed"}}) == Channels.broadcast("audit", 1) == OK
    assert any(link["messages_sent"] for link in Channels.get_channel_metrics().value.values())


def test_coordination(peer):
    assert Coordination.consensus({"a": 1})[:2] == ("committed", {"a": 1})
    assert Coordination.elect_leader(timeout=WAIT_MS)[:2] == ("leader_elected", "n1")
    assert (Coordination.increment_counter("c"), peer("Coordination.increment_counter", "c", 2)) == (Ok(1), 3)
    _, lock = Coordination.acquire_lock("l", timeout=WAIT_MS)
    assert peer("Coordination.acquire_lock", "l", timeout=200) == "timeout"
    assert [Coordination.release_lock(lock) for _ in range(2)] == [OK, Err("lock_lost")]
    assert (Coordination.barrier_sync("b", 1), Coordination.barrier_sync("b2", 2, 200)) == (OK, ("timeout", 1))
    one = Coordination.increment_vector_clock({})
    both = Coordination.merge_vector_clocks(one, {"n2": 1})
    orders = [Coordination.compare_vector_clocks(one, other) for other in (one, both, {}, {"n2": 1})]
    assert orders == ["equal", "before", "after", "concurrent"]


def test_topology_switches(peer):
    assert (Topology.current_topology(), Topology.analyze_performance().value["recommended"]) == (
        Ok("full_mesh"),
        "full-mesh",
    )
    assert Topology.optimize_for_workload("massive_scale") == OK
    assert Topology.current_topology() == Ok("hyparview")


def test_schedulers_and_memory():
    assert BEAM.Schedulers.balance_work_across_schedulers(range(5), abs) == [0, 1, 2, 3, 4]
    assert all(0 <= share <= 1 for share in BEAM.Schedulers.get_scheduler_utilization(1).value.values())
    assert [bytes(BEAM.Memory.optimize_binary(data)) for data in (b"a", b"a" * 20_000)] == [b"a", b"a" * 20_000]
    assert BEAM.Memory.analyze_memory_usage().value["total"] > 0
