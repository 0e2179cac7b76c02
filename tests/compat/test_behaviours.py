"""The behaviours of Foundation 1.x in one process. `ledger.toml` names the origin of each case."""

import dataclasses
import http.server
import logging
import math
import os
import random
import sys
import threading
import types
import uuid
import zlib
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest

import fdn
from fdn.foundation import (
    BEAM,
    OK,
    CircuitBreaker,
    Config,
    ConfigLogic,
    ConnectionManager,
    Err,
    Error,
    ErrorContext,
    Event,
    EventLogic,
    Events,
    EventStore,
    EventValidator,
    Foundation,
    GracefulDegradation,
    HttpWorker,
    Infrastructure,
    Ok,
    ProcessRegistry,
    RateLimiter,
    ServiceRegistry,
    Telemetry,
    Types,
    Utils,
    current_pid,
    receive,
    spawn,
)

pytestmark = pytest.mark.usefixtures("services")
RATE, DEBUG, BATCH = ["ai", "planning", "sampling_rate"], ["dev", "debug_mode"], ["capture", "processing", "batch_size"]
WAIT_MS = 60_000


def kind(result):
    return result.error.error_type, result.error.code


def event(event_type="test", data=None, **fields):
    return Events.debug_new_event(event_type, data, **fields)


def ids(result):
    return [each.event_id for each in result.value]


def crash(*_):
    raise RuntimeError("boom")


def in_parallel(function, count):
    with ThreadPoolExecutor(count) as threads:
        return list(threads.map(function, range(count)))


def heard(*name):
    events = []
    Telemetry.attach(object(), name, lambda _, measurements, metadata: events.append((measurements, metadata)))
    return events


def ended():
    pid = spawn(int)
    pid.join(WAIT_MS)
    return pid


@pytest.fixture
def pid():
    pid = spawn(receive)
    yield pid
    pid.exit()


@pytest.fixture
def space():
    return "test", uuid.uuid4()


@pytest.fixture
def clock(monkeypatch):
    """The clock of breakers, rate limits and the fallback cache."""
    clock = types.SimpleNamespace(s=1000.0)
    fake = types.SimpleNamespace(monotonic=lambda: clock.s, monotonic_ns=lambda: int(clock.s * 1e9))
    monkeypatch.setattr(CircuitBreaker, "time", fake)
    for module in (RateLimiter, GracefulDegradation):
        monkeypatch.setattr(module, "monotonic_timestamp", lambda: int(clock.s * 1000))
    return clock


# -- Config


def test_config_results_have_their_shapes():
    whole = Config.get().value
    assert whole == Config.get([]).value == Types.Config.new()
    assert (whole.ai["model"], whole.storage["hot"]["max_events"]) == ("gpt-4", 100_000)
    assert Config.get(["ai", "api_key"]) == Ok(None)
    assert Config.validate(whole) == Config.update(RATE, 0.5) == OK
    assert (Config.get_with_default(RATE, 7), Config.get_with_default(["no"], 7)) == (0.5, 7)
    for path in (["no"], ["ai", "model", "deeper"]):
        missing = Config.get(path)
        assert (kind(missing), missing.error.context) == (("config_path_not_found", None), {"path": path})
    with pytest.raises(TypeError, match="expected a list"):
        Config.get("ai.model")
    assert Config.status().value.items() >= {"status": "running", "updates_count": 1, "subscribers_count": 0}.items()


def test_validator_gives_the_type_and_code():
    for path, value, expected in [
        ("ai.provider", "nobody", ("invalid_config_value", 1002)),
        ("ai.analysis.timeout", 0, ("validation_failed", 1001)),
        ("ai.planning.performance_target", -1, ("constraint_violation", 1003)),
        ("ai.planning.sampling_rate", 1.5, ("range_error", 1004)),
        ("ai.planning.sampling_rate", math.nan, ("range_error", 1004)),
        ("capture.ring_buffer.overflow_strategy", "error", ("invalid_config_value", 1002)),
        ("capture.processing.batch_size", True, ("validation_failed", 1001)),
        ("storage.cold.enable", True, ("validation_failed", 1001)),
        ("storage.warm", {"enable": True}, ("validation_failed", 1001)),
        ("storage.warm", {"enable": False}, None),
        ("capture.ring_buffer.overflow_strategy", "block", None),
    ]:
        result = Config.validate(Utils.put_nested(Types.Config.new(), path.split("."), value))
        assert (None if result else kind(result)) == expected, path


def test_refused_update_changes_nothing(node):
    assert kind(Config.update(["ai", "provider"], "openai")) == ("config_update_forbidden", None)
    assert kind(Config.update(RATE, 2)) == ("range_error", 1004)
    assert kind(Config.update(DEBUG, "yes")) == ("validation_failed", 1001)
    assert kind(Config.safe_update(["ai", "api_key"], "x")) == ("config_update_forbidden", 1401)
    assert kind(Config.safe_update("ai", "x"))[0] == "invalid_path"
    with pytest.raises(fdn.ConfigError, match="positive integer"):
        node.ask("n1", "fdn.config.set", {"values": {"foundation.interface.max_results": 0}})
    assert Config.get().value == Types.Config.new()


def test_hostile_paths_and_values_are_refused():
    for path in (["a"] * 51, ["System"], ["__class__"], ["../etc"], ["'; DROP TABLE x"], ["<script>"], [1], [None]):
        assert kind(Config.update(path, 1)) == ("security_violation", 1000), path
    for value in (print, os, "x" * 1_000_001, Utils.put_nested({}, range(21), 1), [print]):
        assert kind(Config.update(DEBUG, value)) == ("security_violation", 1005)


def test_config_stays_valid_under_parallel_use():
    assert all(in_parallel(lambda n: Config.update(RATE, n / 10) if n < 5 else Config.get(RATE), 15))
    assert Config.get(RATE).value in (0, 0.1, 0.2, 0.3, 0.4)


def test_random_updates_keep_the_config_valid():
    rng, accepted = random.Random(1), []
    Config.subscribe()
    for _ in range(60):
        path, value = rng.choice(Config.updatable_paths()), rng.choice([True, False, 0, 1, 7, 0.5, -1, "x", None])
        if Config.update(path, value):
            accepted.append(("config_notification", ("config_updated", path, value)))
            assert Config.get(path) == Ok(value)
        assert Config.validate(Config.get().value)
    assert list(current_pid().mailbox) == accepted
    assert len(accepted) > 10


def test_subscriber_is_notified_before_update_returns():
    assert Config.subscribe() == Config.subscribe() == Config.update(DEBUG, True) == OK
    assert receive(0) == ("config_notification", ("config_updated", DEBUG, True))
    Config.reset()
    assert receive(0) == ("config_notification", ("config_reset", Types.Config.new()))
    assert Config.unsubscribe() == Config.update(DEBUG, True) == OK
    assert not current_pid().mailbox


def test_dead_subscriber_is_dropped():
    assert Config.subscribe(ended()) == Config.update(DEBUG, True) == OK
    assert Config.status().value["subscribers_count"] == 0


def test_reset_restores_the_built_in_defaults():
    Foundation.shutdown()
    Foundation.initialize(config={"ai": {"model": "small", "api_key": "k"}, "namespace": "x"}).unwrap()
    assert [Config.get(path).value for path in (["ai", "model"], ["ai", "api_key"], ["namespace"])] == [
        "small",
        "k",
        "x",
    ]
    assert kind(Foundation.initialize(name="other"))[0] == "initialization_failed"
    assert Config.update(BATCH, 7) == Config.reset() == OK
    assert Config.get().value == Types.Config.new(namespace="x")
    assert Events.query(event_type="config_reset").value[0].data["reset_from_updates_count"] == 1


def test_reset_state_needs_test_mode(node):
    assert Config.reset_state() == EventStore.reset_state() == Telemetry.reset_state() == OK
    assert (Events.query(), Telemetry.status().value["metrics_count"]) == (Ok([]), 0)
    Foundation.shutdown()
    Foundation.initialize(node=node)
    results = [each.reset_state() for each in (Config, EventStore, Telemetry)]
    assert list(map(kind, results)) == [("operation_forbidden", code) for code in (5002, 3002, 7002)]


def test_thirteen_paths_are_updatable():
    assert len(Config.updatable_paths()) == 13
    assert all(Config.update(path, Config.get(path).value) for path in Config.updatable_paths())


def test_config_logic():
    base = ConfigLogic.reset_config()
    changed = ConfigLogic.update_config(base, DEBUG, True).value
    assert ConfigLogic.diff_configs(base, changed) == {
        "dev": {"debug_mode": {"old": False, "new": True, "path": DEBUG}}
    }
    assert ConfigLogic.merge_env_config(base, {"dev": {"debug_mode": True}, "unknown": 1}) == changed
    assert ConfigLogic.merge_opts_config(base, {"dev": {}}).dev == {}
    assert kind(ConfigLogic.get_config_value(base, "dev")) == ("invalid_path", None)
    assert kind(ConfigLogic.build_config({"ai": {"provider": "x"}})) == ("invalid_config_value", 1002)
    assert (base.fetch("dev"), base.fetch("no")) == (Ok(base.dev), Err())
    assert base.get_and_update("dev", lambda dev: (1, changed.dev)) == (1, changed)


def test_update_leaves_an_event_and_a_metric():
    Config.update(BATCH, 7)
    [stored] = Events.query(event_type="config_updated").value
    assert stored.data == {
        "path": BATCH,
        "new_value": 7,
        "previous_value": Ok(100),
        "timestamp": stored.data["timestamp"],
    }
    assert Telemetry.get_metrics().value["foundation"] == {"config_updates": 1, "events_stored": 1}


def test_services_stop_and_start_again(node):
    assert Foundation.initialize() == OK
    assert set(Foundation.status().value) == {"config", "events", "telemetry"}
    assert Foundation.shutdown() == Foundation.shutdown() == Telemetry.emit_counter(["a"], {}) == OK
    results = [Config.get(), Events.store(event()), Telemetry.get_metrics(), Foundation.status()]
    assert list(map(kind, results)) == [("service_unavailable", code) for code in (5000, 3000, None, 5000)]
    assert (Foundation.available(), Foundation.health().value["status"]) == (False, "degraded")
    assert Foundation.start_link(node=node) == Ok(current_pid())
    assert (Foundation.available(), Foundation.health().value["status"]) == (True, "healthy")


# -- Events


def test_event_has_its_fields():
    before, made = Utils.monotonic_timestamp(), event("custom", {"a": 1})
    assert (made.event_type, made.data, made.node, made.pid) == ("custom", {"a": 1}, "n1", current_pid())
    assert before <= made.timestamp <= Utils.monotonic_timestamp()
    assert (made.wall_time.tzinfo, made.parent_id, len(made.correlation_id)) == (UTC, None, 36)
    assert event(correlation_id="c", parent_id=3).parent_id == 3
    assert (Event.new().event_type, set(vars(Event.empty()).values())) == ("default", {None})


def test_parallel_creators_get_unique_ids():
    assert len(set(in_parallel(lambda _: event().event_id, 50))) == 50


def test_correlation_ids_are_random():
    texts = {Utils.generate_correlation_id() for _ in range(200)}
    assert len(texts) == 200
    assert {(uuid.UUID(text).version, str(uuid.UUID(text)) == text) for text in texts} == {(4, True)}


def test_event_constructors():
    entry = Events.function_entry(os, "f", 1, ["x" * 20_000], caller_line=4).value
    assert (entry.event_type, entry.data["args"]["truncated"], entry.data["caller_line"]) == ("function_entry", True, 4)
    left = Events.function_exit("M", "f", 1, entry.data["call_id"], "r", 9, "normal").value
    assert (left.event_type, left.data["result"], left.data["duration_ns"]) == ("function_exit", "r", 9)
    changes = [Events.state_change(current_pid(), "handle_call", 1, new).value for new in (1, 2)]
    assert [each.data["state_diff"] for each in changes] == ["no_change", "changed"]


def test_invalid_event_is_refused():
    assert kind(Events.new_event(None, 1)) == ("validation_failed", 2001)
    assert kind(Events.new_event("t", "x" * 1_000_001)) == ("data_too_large", 2003)
    wrong = {
        "event_id": 0,
        "timestamp": "1",
        "wall_time": 1,
        "node": 1,
        "pid": "p",
        "correlation_id": 1,
        "parent_id": -1,
    }
    assert {kind(Events.new_event("t", 1, **{name: it})) for name, it in wrong.items()} == {("type_mismatch", 2002)}
    assert kind(Events.store(Event.empty())) == ("validation_failed", 2001)
    assert kind(Events.store("text")) == ("invalid_argument", 2005)
    assert kind(EventValidator.validate_event_type("own")) == ("invalid_event_type", 2004)
    with pytest.raises(ValueError, match="2001"):
        Events.debug_new_event(None, 1)


def test_event_survives_serialization():
    for data in (None, "héllo 🌍\0", b"\0\xff", {1: (2, {3}), (4,): 10**40}, Ok([Err("x")]), datetime.now(UTC)):
        made = event(data=data)
        encoded = Events.serialize(made).value
        assert (Events.deserialize(encoded), Events.serialized_size(made)) == (Ok(made), Ok(len(encoded)))
    assert kind(Events.serialize(event(data=print))) == ("serialization_failed", 3101)


def test_other_bytes_are_no_event():
    for data in (b"", b"garbage", Events.serialize(event()).value[:20], zlib.compress(b"\x01"), "text"):
        assert kind(Events.deserialize(data)) == ("deserialization_failed", 3102)
    assert kind(Events.deserialize(Events.serialize(Event.empty()).value)) == ("validation_failed", 2001)


def test_event_logic():
    a, b, c = (event(data=n, correlation_id="xyx"[n], timestamp=n) for n in range(3))
    assert EventLogic.group_by_correlation([a, b, c]) == {"x": [a, c], "y": [b]}
    assert EventLogic.filter_by_time_range([a, b, c], 1, 2) == [b, c]
    assert EventLogic.transform_event_data(b, str) == dataclasses.replace(b, data="1")


def test_store_keeps_the_id():
    assert Events.store(event(event_id=41)) == Events.store(Events.new_event("test", 2, event_id=41)) == Ok(41)
    assert (Events.get(41).value.data, Events.store(Err("x"))) == (2, Err("x"))
    assert Events.status() == Ok({"status": "running", "event_count": 1, "next_id": 43})
    assert kind(Events.get(7)) == ("not_found", 3001)


def test_batch_is_atomic():
    assert not Events.store_batch([event(), Event.empty()])
    assert Events.query() == Ok([])
    assert Events.store_batch([event(event_id=9), event(event_id=2)]) == Ok([9, 2])


def test_unencodable_data_is_stored():
    cycle = []
    cycle.append(cycle)
    for data in (print, threading.Lock(), "\ud800"):
        assert Events.get(Events.store(event("any type.*", data)).value).value.data is data
    copied = Events.get(Events.store(event("cycle", cycle)).value).value.data
    assert copied[0] is copied is not cycle


def test_any_data_survives_the_store():
    rng = random.Random(2)

    def value(depth):
        leaf = rng.choice([None, True, rng.random(), rng.getrandbits(80), rng.randbytes(3), chr(rng.randrange(0xD000))])
        return rng.choice([leaf, [value(depth - 1)], (value(depth - 1),), {leaf: value(depth - 1)}]) if depth else leaf

    for made in (event(data=value(3)) for _ in range(50)):
        assert Events.get(Events.store(Events.deserialize(Events.serialize(made).value)).value) == Ok(made)


@pytest.fixture
def five():
    Events.store_batch(
        [event("ba"[n % 2], event_id=n, timestamp=-n, correlation_id="yx"[n % 2]) for n in (3, 1, 5, 2, 4)]
    )


def test_queries(five):
    assert ids(Events.query({"event_type": "a", "order_by": "event_id", "unknown": 1})) == [1, 3, 5]
    assert ids(Events.query([("order_by", "timestamp"), ("offset", 1), ("limit", 2)])) == [4, 3]
    assert ids(Events.get_time_range(-4, -2)) == [4, 3, 2]


def test_correlation_chain_is_sorted(five):
    assert ids(Events.get_by_correlation("x")) == ids(Events.get_correlation_chain("x")) == [5, 3, 1]
    assert Events.get_by_correlation("none") == Ok([])


def test_get_recent_returns_the_newest(five):
    assert [ids(Events.get_recent(limit)) for limit in (0, 2, 9)] == [[], [2, 1], [5, 4, 3, 2, 1]]


def test_prune_and_stats(five):
    assert Events.prune_before(-3) == Ok(2)
    counts = {"events_stored": 5, "events_pruned": 2, "current_event_count": 3, "memory_usage_estimate": 3000}
    assert Events.stats().value.items() >= counts.items()


def test_store_and_mailbox_stay_bounded(node, pid):
    node.ask("n1", "fdn.config.set", {"values": {"foundation.storage.hot.max_events": 3}, "node": "n1"})
    Events.store_batch([event(event_id=n) for n in range(1, 11)])
    assert ids(Events.query()) == [8, 9, 10]
    sent = [BEAM.Messages.send_with_backpressure(current_pid(), n, strategy="drop") for n in range(1001)]
    assert (sent.count(OK), sent[-1], len(current_pid().mailbox)) == (1000, Err("queue_full"), 1000)
    assert BEAM.Messages.send_with_backpressure(current_pid(), 0, timeout=1) == Err("queue_full")
    assert BEAM.Messages.send_with_backpressure(current_pid(), 0, strategy="redirect", redirect_to=pid) == OK


# -- Telemetry


def test_measure_returns_and_reraises():
    stops, failures = heard("job", "stop"), heard("job", "exception")
    assert Telemetry.measure(["job"], {"a": 1}, lambda: 7) == Telemetry.time_function("M", "f", lambda: 7) == 7
    with pytest.raises(RuntimeError) as raised:
        Telemetry.measure(["job"], {}, crash)
    assert [(set(values), metadata) for values, metadata in stops + failures] == [
        ({"duration"}, {"a": 1}),
        ({"duration"}, {"error": raised.value}),
    ]


def test_histogram_refuses_bad_arguments():
    for arguments in (("a", 1), ([], 1), ([1], 1), (["a"], "1"), (["a"], None), (["a"], 1, [])):
        with pytest.raises(ValueError, match="expected"):
            Telemetry.emit_histogram(*arguments)
    assert Telemetry.emit_histogram(["a"], -1) == Telemetry.emit_histogram(["a"], 0, {}) == OK


def test_metrics_merge_by_kind(node):
    for value in (2, 4, 9):
        for emit in (Telemetry.emit_counter, Telemetry.emit_gauge, Telemetry.emit_histogram):
            emit(["shop", emit.__name__], value, {"last": value})
    found = Telemetry.get_metrics().value["shop"].values()
    assert [each["measurements"] for each in found] == [{"counter": 15}, {"gauge": 9}, {"histogram": 6}]
    assert {(each["count"], each["metadata"]["last"]) for each in found} == {(3, 9)}
    native = {each.name: each.value for each in node.metrics.query("shop_*", timeout=60).series}
    assert native == {"shop_emit_counter_total": 15, "shop_emit_gauge": 9, "shop_emit_histogram": 3}


def test_get_metrics_for_filters():
    Telemetry.emit_performance("speed", 3)
    Telemetry.emit_system_event("boot")
    assert list(Telemetry.get_metrics_for(["foundation", "system"]).value["foundation"]) == ["system"]
    assert list(Telemetry.get_metrics_for(["other"]).value) == ["retrieved_at"]


# -- Registries


def test_registry_registers_and_looks_up(space, pid):
    missing = ServiceRegistry.lookup(space, "a")
    assert (kind(missing), missing.error.context) == (("service_not_found", 5001), {"namespace": space, "service": "a"})
    assert ProcessRegistry.lookup(space, "a") == Err()
    assert ServiceRegistry.register(space, "a", pid) == ServiceRegistry.register(space, "a", pid) == OK
    assert (ServiceRegistry.lookup(space, "a"), ServiceRegistry.list_services(space)) == (Ok(pid), ["a"])
    info = ServiceRegistry.get_service_info(space)
    assert (info["total_services"], info["healthy_services"], info["services"]["a"]["pid"]) == (1, 1, pid)
    assert BEAM.Messages.send_optimized(ServiceRegistry.via_tuple(space, "a"), "hello") == OK
    assert ServiceRegistry.unregister(space, "a") == ServiceRegistry.unregister(space, "a") == OK
    with pytest.raises(TypeError):
        ServiceRegistry.register(space, "a", "no pid")


def test_name_cannot_be_stolen(space, pid):
    ServiceRegistry.register(space, "a", pid)
    assert ServiceRegistry.register(space, "a", current_pid()) == Err(("already_registered", pid))


def test_namespaces_are_isolated(space, pid):
    ProcessRegistry.register(space, "a", pid)
    assert [ProcessRegistry.count_services(each) for each in (space, ("test", 0), "production")] == [1, 0, 3]


def test_the_three_services_are_registered_while_they_run():
    names = ["config_server", "event_store", "telemetry_service"]
    assert all(ServiceRegistry.health_check("production", name) for name in names)
    Foundation.shutdown()
    assert not any(ServiceRegistry.lookup("production", name) for name in names)


def test_no_caller_can_change_a_stored_event():
    order = {"items": ["new"], "lock": threading.Lock()}
    stored = Events.store(Events.new_event("order", order, correlation_id="c")).unwrap()
    lists = Events.query(), Events.get_recent(), Events.get_by_correlation("c")
    for data in (order, Events.get(stored).unwrap().data, *(it.unwrap()[-1].data for it in lists)):
        data["items"].append("changed")
    assert Events.get(stored).unwrap().data["items"] == ["new"]


def test_dead_holder_is_replaced(space, pid):
    ProcessRegistry.register(space, "a", ended())
    assert (ProcessRegistry.registered(space, "a"), ProcessRegistry.get_all_services(space)) == (False, {})
    assert ProcessRegistry.register(space, "a", pid) == OK


def test_cleanup_ends_a_test_namespace(space, pid):
    ProcessRegistry.register(space, "a", pid)
    before = ProcessRegistry.stats()["test_namespaces"]
    assert ServiceRegistry.cleanup_test_namespace(space[1]) == OK
    assert (pid.is_alive(), ProcessRegistry.stats()["test_namespaces"]) == (False, before - 1)


def test_health_checks(space, pid):
    ServiceRegistry.register(space, "a", pid)
    release = threading.Event()

    def check(function, timeout=WAIT_MS):
        return ServiceRegistry.health_check(space, "a", health_check=function, timeout=timeout)

    assert check(None) == check(lambda _: True) == check(lambda _: OK) == check(Ok) == Ok(pid)
    assert check(lambda _: False) == Err(("health_check_failed", False))
    assert check(crash).error[0] == "health_check_error"
    assert check(lambda _: sys.exit("why")) == Err(("health_check_crashed", "why"))
    assert check(lambda _: release.wait(), 1) == Err("health_check_timeout")
    release.set()
    assert check(lambda it: it.exit()) == Err("process_dead")
    assert kind(check(None)) == ("service_not_found", 5001)


def test_wait_for_service(space, pid):
    assert ServiceRegistry.wait_for_service(space, "a", 1) == Err("timeout")
    spawn(ProcessRegistry.register, space, "a", pid)
    assert ServiceRegistry.wait_for_service(space, "a", WAIT_MS) == Ok(pid)


def test_registry_logs_and_emits(space, pid, caplog):
    caplog.set_level(logging.DEBUG, "fdn.foundation")
    registered, looked = (heard("foundation", "foundation", "registry", each) for each in ("register", "lookup"))
    ServiceRegistry.register(space, "a", pid)
    ServiceRegistry.lookup(space, "b")
    assert registered == [({"count": 1}, {"namespace": space, "service": "a", "result": "ok"})]
    assert [(set(values), metadata["result"]) for values, metadata in looked] == [({"duration"}, "error")]
    assert "Registered service a" in caplog.text


def test_registry_survives_broken_telemetry(space, pid):
    Telemetry.attach("broken", ["foundation", "foundation", "registry", "register"], crash)
    assert ServiceRegistry.register(space, "a", pid) == OK
    Foundation.shutdown()
    assert ServiceRegistry.lookup(space, "a") == Ok(pid)


# -- Errors and Utils


def test_catalogue():
    for name, *expected in [
        ("invalid_config_value", 1201, "medium", "no_retry", math.inf),
        ("service_unavailable", 2102, "high", "immediate", 0),
        ("internal_error", 2401, "critical", "no_retry", math.inf),
        ("data_corruption", 3301, "critical", "no_retry", math.inf),
        ("external_service_error", 4201, "medium", "fixed_delay", 1000),
        ("timeout", 4301, "medium", "exponential_backoff", 4000),
        ("unheard_of", 9999, "medium", "fixed_delay", 1000),
    ]:
        error = Error.new(name)
        assert [error.code, error.severity, error.retry_strategy, Error.retry_delay(error, 2)] == expected
        assert Error.is_retryable(error) == (error.retry_strategy != "no_retry")
        assert Error.should_escalate(error) == (error.severity != "medium")
    assert (error.message, error.category, Error.retry_delay(Error.new("timeout"), 99)) == (
        "Unknown error",
        "unknown",
        30_000,
    )


def test_error_functions():
    error = Error.new("timeout", "slow", context={"operation": "pay"}, stacktrace=range(20))
    assert Error.to_string(error) == "[4301:timeout] slow | Context: {'operation': 'pay'} | Severity: medium"
    assert (len(error.stacktrace), "pay" in error.recovery_actions[-1]) == (10, True)
    assert Error.wrap_error(Err(error), "outer", "m").error.context["wrapped_by"] == "outer"
    assert Error.wrap_error(Err("raw"), "timeout", "m").error.context == {"original_reason": "raw"}
    assert Error.wrap_error(Ok(1), "timeout", "m") == Ok(1)
    assert Types.Error.new(**dataclasses.asdict(error)) == error
    Error.collect_error_metrics(error)
    assert Telemetry.get_metrics().value["foundation"]["errors"]["external"]["timeout"]["count"] == 1


def test_contexts_nest():
    parent = ErrorContext.new("Shop", "buy", metadata={"a": 1})
    child = ErrorContext.add_breadcrumb(ErrorContext.child_context(parent, "Bank", "pay", {"b": 2}), os, "x")
    assert (child.correlation_id, child.parent_context, child.metadata) == (
        parent.correlation_id,
        parent,
        {"a": 1, "b": 2},
    )
    assert child.operation_id != parent.operation_id
    assert [step.split()[0] for step in ErrorContext.format_breadcrumbs(child).split(" -> ")] == [
        "Shop.buy",
        "Bank.pay",
        "os.x",
    ]


def test_with_context_turns_an_exception_into_an_error():
    context, durations = ErrorContext.new("M", "f"), heard("foundation", "operations", "duration")
    assert ErrorContext.with_context(context, ErrorContext.get_current_context) is context
    failed = ErrorContext.with_context(context, crash)
    assert (kind(failed), failed.error.correlation_id) == (("internal_error", 2401), context.correlation_id)
    assert (failed.error.context["exception_type"], failed.error.context["exception_message"]) == (RuntimeError, "boom")
    assert (ErrorContext.get_current_context(), len(durations)) == (None, 1)


def test_contexts_enhance_errors():
    context = ErrorContext.new("M", "f")
    enhanced = ErrorContext.enhance_error(Error.new("timeout"), context)
    assert enhanced.context["operation_context"]["operation_id"] == context.operation_id
    assert kind(ErrorContext.enhance_error(Err("raw"), context)) == ("external_error", 9999)
    assert ErrorContext.enhance_error(Ok(1), context) == ErrorContext.add_context(Ok(1), context) == Ok(1)
    assert ErrorContext.add_context(Err("raw"), {"a": 1}, {"b": 2}).error.context == {
        "original_reason": "raw",
        "a": 1,
        "b": 2,
    }


def test_context_is_private_to_its_thread():
    inside = threading.Barrier(5, timeout=60)
    contexts = [ErrorContext.new("M", "f") for _ in range(5)]
    seen = in_parallel(
        lambda n: contexts[n].with_context(lambda: (inside.wait(), ErrorContext.get_current_context())[1]), 5
    )
    assert seen == contexts


def test_utils():
    for name, arguments, expected in [
        ("truncate_if_large", ["x"], "x"),
        ("deep_size", [print], 0),
        ("deep_merge", [{"a": {"b": 1, "c": 1}}, {"a": {"b": 2}}], {"a": {"b": 2, "c": 1}}),
        ("get_nested", [{"a": None}, ["a"], 7], 7),
        ("get_nested", [{"a": 1}, []], {"a": 1}),
        ("put_nested", [{}, ["a", "b"], 1], {"a": {"b": 1}}),
        ("put_nested", [{}, [], 1], 1),
        ("sanitize_string", [" a \n\t b "], "a b"),
        ("stringify_keys", [{1: [{2: 3}]}], {"1": [{"2": 3}]}),
        *(("blank", [value], True) for value in (None, "", "  ", [], {})),
        *(("present", [value], True) for value in (0, False, "a", [None])),
        *(
            ("format_duration", [ns], text)
            for ns, text in {15 * 10**8: "1.5s", 2 * 10**6: "2.0ms", 3000: "3.0μs", 7: "7ns"}.items()
        ),
        *(("format_bytes", [size], text) for size, text in {512: "512 B", 1536: "1.5 KB", 2**30: "1.0 GB"}.items()),
        *(("valid_positive_integer", [value], value == 2) for value in (2, 0, 1.0, True, "1")),
    ]:
        assert getattr(Utils, name)(*arguments) == expected, name
    large = ("x" * 200, list(range(200)), dict.fromkeys(range(200)))
    assert [len(Utils.truncate_if_large(each, 50)["preview"]) for each in large] == [100, 10, 5]
    assert len(Utils.safe_inspect("x" * 10_000)) <= 100
    assert Utils.measure(lambda: 7)[0] == Utils.measure_memory(lambda: 7)[0] == 7
    assert (Utils.process_stats()["status"], Utils.system_stats()["scheduler_count"]) == ("running", os.cpu_count())


def test_retry(monkeypatch):
    pauses = []
    monkeypatch.setattr(Utils, "time", types.SimpleNamespace(sleep=pauses.append))
    assert Utils.retry(Err, max_attempts=4, max_delay=300) == Err("max_attempts_exceeded")
    assert pauses == [0.1, 0.2, 0.3]
    assert Utils.retry(iter([Err(), Err(), 7]).__next__) == Utils.retry(lambda: Ok(7)) == Ok(7)


# -- Graceful degradation


def test_config_falls_back_to_its_cache(node, clock):
    assert GracefulDegradation.get_cache_stats() == {"error": "table_not_found"}
    assert GracefulDegradation.get_with_fallback(BATCH) == Ok(100)
    Foundation.shutdown()
    assert GracefulDegradation.get_with_fallback(BATCH) == Ok(100)
    assert not GracefulDegradation.update_with_fallback(BATCH, 7)
    assert GracefulDegradation.get_cache_stats()["total_entries"] == 2
    clock.s += 301
    assert kind(GracefulDegradation.get_with_fallback(BATCH))[0] == "config_unavailable"
    Foundation.initialize(node=node)
    GracefulDegradation.retry_pending_updates()
    assert (Config.get(BATCH), GracefulDegradation.get_cache_stats()["pending_update_entries"]) == (Ok(7), 0)


def test_events_fall_back_and_stay_bounded():
    assert GracefulDegradation.new_event_safe("t", {"f": print}).data == {"f": repr(print)}
    assert GracefulDegradation.new_event_safe(None, "x" * 2_000_000).data["truncated"]
    assert GracefulDegradation.deserialize_safe(
        GracefulDegradation.serialize_safe(event(data=print))
    ).value.data == repr(print)
    assert not GracefulDegradation.deserialize_safe(b"\xff")
    Foundation.shutdown()
    assert all(GracefulDegradation.store_safe(event(event_id=n)) for n in range(1, 151))
    assert ids(GracefulDegradation.query_safe()) == list(range(51, 151))


# -- Infrastructure


def test_breaker_opens_after_its_tolerance(clock):
    for name, options, failures in (("usual", {}, 6), ("touchy", {"tolerance": 1}, 2)):
        assert CircuitBreaker.start_fuse_instance(name, **options) == CircuitBreaker.start_fuse_instance(name) == OK
        assert CircuitBreaker.execute(name, Err) == Ok(Err())
        codes = [CircuitBreaker.execute(name, crash).error.code for _ in range(failures + 1)]
        assert (codes, CircuitBreaker.get_status(name)) == ([5003] * failures + [5004], "blown")
    assert (CircuitBreaker.reset("touchy"), CircuitBreaker.get_status("touchy")) == (OK, "ok")
    clock.s += 60
    assert CircuitBreaker.execute("usual", lambda: 7) == Ok(7)


def test_breaker_follows_its_model(clock):
    rng, failures = random.Random(3), 0
    CircuitBreaker.start_fuse_instance("b", tolerance=2)
    for action in rng.choices(["pass", "fail", "reset"], [3, 3, 1], k=200):
        if action == "reset":
            CircuitBreaker.reset("b")
            failures = 0
        else:
            result = CircuitBreaker.execute("b", int if action == "pass" else crash)
            assert (0 if result else result.error.code) == (5004 if failures > 2 else {"pass": 0, "fail": 5003}[action])
            failures += action == "fail"


def test_breaker_refuses_bad_calls():
    rejected = heard("foundation", "foundation", "infra", "circuit_breaker", "call_rejected")
    CircuitBreaker.start_fuse_instance("b")
    results = [CircuitBreaker.execute(*each) for each in (("no", int), (1, int), ("b", 1), ("b", sys.exit))]
    results += [CircuitBreaker.get_status("no"), CircuitBreaker.get_status(1), CircuitBreaker.reset("no")]
    assert [each.error.code for each in results] == [5005, 5009, 5010, 5012, 5007, 5011, 5013]
    assert rejected == [({"counter": 1}, {"name": "no", "reason": "not_found"})]


def test_breaker_initialization():
    for arguments, expected in [
        (["b"], OK),
        (["b"], Err("already_exists")),
        ([None], Err("invalid_name")),
        ([1], Err("invalid_arguments")),
        (["c", {"failure_threshold": 1}], Err("invalid_configuration")),
        (["c", {"failure_threshold": 0, "recovery_time": 1}], Err("invalid_configuration")),
    ]:
        assert Infrastructure.initialize_circuit_breaker(*arguments) == expected


def test_limiter_admits_exactly_its_limit(clock):
    assert in_parallel(lambda _: RateLimiter.check_rate("u", "op", 10, 1000), 50).count(OK) == 10
    assert [bool(RateLimiter.check_rate(7, "op", 5, 1000)) for _ in range(8)] == [True] * 5 + [False] * 3
    denied = RateLimiter.check_rate("z", "op", 0, 1000).error
    assert (denied.code, denied.retry_strategy, denied.context["time_window_ms"]) == (6001, "fixed_delay", 1000)
    clock.s += 1
    assert RateLimiter.execute_with_limit("u", "op", 10, 1000, lambda: 7) == Ok(7)
    assert kind(RateLimiter.execute_with_limit("u", "op", 10, 1000, crash)) == ("rate_limited_operation_failed", 6008)
    assert kind(RateLimiter.check_rate({}, "op", 1, 1)) == ("validation_failed", 6008)


def test_limiter_reset_keeps_the_count(clock):
    usual = {"status": "available", "current_count": 0, "limit": 100, "window_ms": 60_000, "entity_id": "u"}
    assert RateLimiter.get_status("u", "op") == Ok(usual)
    assert RateLimiter.check_rate("u", "op", 1, 1000) == RateLimiter.reset("u", "op") == OK
    assert not RateLimiter.check_rate("u", "op", 1, 1000)


def test_pool_refuses_bad_settings():
    for key, value in (("size", 0), ("max_overflow", -1), ("worker_module", None), ("strategy", "any")):
        assert ConnectionManager.start_pool("p", {"worker_module": list, key: value}).error[:2] == (
            "invalid_config",
            key,
        )
    assert ConnectionManager.start_pool("p", worker_module="x") == Err(("invalid_worker_module", "x"))
    assert (ConnectionManager.with_connection("p", id), ConnectionManager.stop_pool("p")) == (
        Err("pool_not_found"),
        Err("not_found"),
    )


def test_pool_lends_workers(caplog):
    caplog.set_level(logging.INFO, "fdn.foundation")
    borrow = ConnectionManager.with_connection
    assert ConnectionManager.start_pool("p", worker_module=list, size=1, max_overflow=1)
    assert ConnectionManager.start_pool("p", worker_module=list) == Err("already_exists")
    full = borrow("p", lambda _: borrow("p", lambda _: (borrow("p", id, 1), ConnectionManager.get_pool_status("p"))))
    status = {"size": 1, "overflow": 1, "workers": 0, "waiting": 0, "monitors": 2}
    assert full == Ok(Ok((Err("checkout_timeout"), Ok(status))))
    assert isinstance(borrow("p", crash).error, RuntimeError)
    assert ConnectionManager.get_pool_status("p") == Ok(status | {"overflow": 0, "workers": 1, "monitors": 0})
    assert (ConnectionManager.list_pools(), ConnectionManager.stop_pool("p")) == (["p"], OK)
    assert caplog.messages == ["Started connection pool: p", "Stopped connection pool: p"]


def test_pools_do_not_block_each_other():
    both = threading.Barrier(2, timeout=60)
    for name in "01":
        ConnectionManager.start_pool(name, worker_module=list)
    assert all(in_parallel(lambda n: ConnectionManager.with_connection(str(n), lambda _: both.wait()), 2))


def test_http_worker_talks_to_a_server(monkeypatch):
    class Echo(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            body = self.rfile.read(int(self.headers["Content-Length"] or 0)).decode()
            self.send_response({"/gone": 404, "/moved": 302}.get(self.path, 200))
            self.send_header("Location", "/new")
            self.end_headers()
            self.wfile.write(f"{self.path} {self.headers['User-Agent']} {body}".encode())

        def do_POST(self):
            self.do_GET()

    monkeypatch.setenv("no_proxy", "*")
    assert HttpWorker.start_link({}) == Err(("invalid_config", "missing_base_url"))
    with http.server.HTTPServer(("127.0.0.1", 0), Echo) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        ConnectionManager.start_pool(
            "web", worker_module=HttpWorker, worker_args={"base_url": f"http://127.0.0.1:{server.server_port}"}
        )
        worker = ConnectionManager.with_connection("web", lambda worker: worker).value
        results = [HttpWorker.get(worker, "/a", params={"q": "x y"}), worker.post("b", {"n": 1}), worker.get("/moved")]
        gone = worker.get("/gone")
        server.shutdown()
    assert [each.value["body"] for each in results] == [
        "/a?q=x+y Foundation/1.0 ",
        '/b Foundation/1.0 {"n": 1}',
        "/new Foundation/1.0 ",
    ]
    assert gone.error[:2] == ("http_error", 404)
    assert worker.get_status().value["stats"].items() >= {"requests_made": 4, "errors": 1}.items()


def test_protection_layers(clock):
    run = Infrastructure.execute_protected
    CircuitBreaker.start_fuse_instance("b", tolerance=0)
    ConnectionManager.start_pool("p", worker_module=list)
    layers = {"rate_limiter": ("api", "u"), "circuit_breaker": "b", "connection_pool": "p"}
    assert run("k", layers, lambda: 7) == run("k", {}, lambda: 7) == Ok(7)
    assert [run("k", layers, crash).error.code for _ in range(100)] == [5003, *[5004] * 98, 6001]
    assert [run("k", each, crash).error[0] for each in ({}, {"rate_limiter": 1}, 5)] == [
        "execution_error",
        "exception",
        "exception",
    ]


def test_protection_settings():
    good = {
        "circuit_breaker": {"failure_threshold": 1, "recovery_time": 1},
        "rate_limiter": {"scale": 1, "limit": 1},
        "connection_pool": {"size": 1, "max_overflow": 0},
    }
    assert Infrastructure.initialize_all_infra_components() == Ok([])
    assert Infrastructure.configure_protection("k", 1) == Err("invalid_config_format")
    assert Infrastructure.configure_protection("k", {}) == Err(("missing_required_keys", list(good)))
    assert all(
        Infrastructure.configure_protection("k", good | {key: {}}) == Err(f"invalid_{key}_config") for key in good
    )
    assert (Infrastructure.get_protection_config("k"), Infrastructure.configure_protection("k", good)) == (
        Err("not_found"),
        OK,
    )
    assert (Infrastructure.get_protection_config("k"), Infrastructure.list_protection_keys()) == (Ok(good), ["k"])
    assert set(Infrastructure.get_protection_status("k").value) == set(good)


# -- BEAM.Processes


@pytest.fixture
def ecosystem():
    config = {"coordinator": "Lead", "workers": ("Work", {"count": 3}), "fault_tolerance": "self_healing"}
    ecosystem = BEAM.Processes.spawn_ecosystem(config).value
    yield ecosystem
    BEAM.Processes.shutdown_ecosystem(ecosystem)


def test_ecosystem_counts_its_living_pids(ecosystem):
    assert kind(BEAM.Processes.spawn_ecosystem({"coordinator": "Lead"})) == ("validation_error", 3001)
    ecosystem["workers"][0].exit()
    info = BEAM.Processes.ecosystem_info(ecosystem).value
    assert (info["total_processes"], len(info["workers"]), info["topology"]) == (3, 2, "tree")
    assert BEAM.Processes.shutdown_ecosystem(ecosystem) == OK
    assert BEAM.Processes.ecosystem_info(ecosystem).value["total_processes"] == 0


def test_built_in_worker_replies_to_a_ping(ecosystem):
    ecosystem["workers"][0].send(("ping", current_pid()))
    assert receive(WAIT_MS) == "pong"


def test_ecosystem_replaces_its_coordinator():
    me = current_pid()
    config = {"coordinator": lambda: (me.send(current_pid()), receive()), "workers": ("Work", {"count": 0})}
    ecosystem = BEAM.Processes.spawn_ecosystem(config | {"fault_tolerance": "self_healing"}).value
    receive(WAIT_MS).exit()
    second = receive(WAIT_MS)
    BEAM.Processes.shutdown_ecosystem(ecosystem)
    assert ecosystem["coordinator"] is second


def test_isolated_work_runs_in_another_process():
    BEAM.Processes.isolate_memory_intensive_work(os.getpid)
    tag, worker = receive(WAIT_MS)
    assert (tag, worker != os.getpid()) == ("work_complete", True)
    BEAM.Processes.isolate_memory_intensive_work(lambda: 1 / 0)
    tag, error = receive(WAIT_MS)
    assert (tag, type(error)) == ("work_error", ZeroDivisionError)
