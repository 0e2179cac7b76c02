"""A plain member's start stays cheap, measured in counts."""

import asyncio
import json
import subprocess
import sys

import pytest

import fdn

pytestmark = pytest.mark.slow

# Each module costs about 0.6 ms. Before you raise the limit, check whether a plain member runs the new modules.
MODULES_MAX = 495
# Each dataclass costs about 1 ms. Make an internal record a `msgspec.Struct`.
DATACLASSES_MAX = 33
LOADED_AT_FIRST_USE = (
    "fdn.blobs.content",
    "fdn.blobs.partial_file",
    "fdn.forwarding.client_services",
    "fdn.forwarding.call_gateway",
    "fdn.calls.proxy",
    "fdn.consensus",
    "fdn.events.delivery.acked_delivery",
    "fdn.events.handler_subscriptions",
    "fdn.forwarding.event_gateway",
    "fdn.migrations",
    "fdn.registry.balancing.pool",
    "fdn.registry.resilience",
    "fdn.registry.match_expressions",
    "fdn.runtime.data.lanes",
    "fdn.runtime.stats",
    "fdn.topologies.client_server.client_server",
    "fdn.topologies.hyparview.hyparview",
    "fdn.topologies.stats",
    "fdn.transports.paced_replies",
    "fdn.values.discovery_sources",
)
LOCK_MODULES_MAX = 70
ONLY_ON_LOG_REPLICAS = (
    "fdn.consensus.autopilot",
    "fdn.consensus.claims.table",
    "fdn.consensus.machine.machine",
    "fdn.consensus.raft.interface",
    "fdn.coordination.raft_group.raft_driver",
    "sqlite3",
)

LOCK_PROGRAM = """
import asyncio, json, sys
import fdn

async def main():
    settings = {"bind": "tcp://127.0.0.1:0", "parts": {"traces": {"kept_per_method": 0}}}
    async with fdn.Node(join=[sys.argv[1]], stateless=True, **settings) as node:
        before = set(sys.modules)
        async with node.lock("first", timeout=60):
            pass
    print(json.dumps(sorted(sys.modules.keys() - before)))

asyncio.run(main())
"""

CALL_PROGRAM = """
import asyncio, json, sys
import fdn

async def main():
    async with fdn.Node(bind="tcp://127.0.0.1:0", join=[sys.argv[1]], stateless=True) as node:
        await node.call("echo", 1, timeout=60)
    print(json.dumps(sorted(sys.modules)))

asyncio.run(main())
"""

CLIENT_PROGRAM = """
import asyncio, sys
import fdn

async def main():
    async with fdn.Client(sys.argv[1], timeout=60) as client:
        await client.call("echo", 1)

asyncio.run(main())
print(*sys.modules)
"""

BLOCKING_PROGRAM = """
import atexit, sys
atexit.register(lambda: print(*sys.modules))
import fdn

with fdn.sync.Client(sys.argv[1], timeout=60) as client:
    client.call("echo", 1)
"""

PROGRAM = """
import asyncio, dataclasses, gc, importlib, json, sys
import fdn

if "forked" in sys.argv:
    from fdn.hosting.processes import prefork
    for name in prefork.MODULES:
        importlib.import_module(name)

if "settled" in sys.argv:
    import fdn.node, fdn.own_process
    fdn.own_process.settle_process()

def scanned():
    return sum(generation["collections"] for generation in gc.get_stats())

async def main():
    gc.set_threshold(800)
    before, scanned_before = set(sys.modules), scanned()
    async with fdn.Node(bind="tcp://127.0.0.1:0") as node:
        found = {"collections": scanned() - scanned_before, "threshold": gc.get_threshold()[0]}
        found["start"] = [name for name in list(sys.modules) if name not in before]
        classes = {
            it for name in found["start"] if name.startswith("fdn.") for it in vars(sys.modules[name]).values()
            if isinstance(it, type) and it.__module__ == name and dataclasses.is_dataclass(it)
        }
        found["dataclasses"] = [it.__name__ for it in classes]
        node.serve("echo", echo)
        await node.subscribe("numbers", lambda event: None)
        before = set(sys.modules)
        await node.call("echo", 1)
        await node.cast("echo", 1)
        await node.publish("numbers", 1)
        found["messages"] = sorted(sys.modules.keys() - before)
    found["stop"] = sorted(sys.modules.keys() - before)
    print(json.dumps(found))

def echo(number: int) -> int:
    return number

asyncio.run(main())
"""


def costs_of(*arguments):
    return json.loads(subprocess.check_output([sys.executable, "-c", PROGRAM, *arguments], timeout=120))


@pytest.fixture(scope="module")
def costs():
    return costs_of()


def test_a_start_loads_few_modules(costs):
    assert "fdn.node" in costs["start"]
    assert not set(costs["start"]) & set(LOADED_AT_FIRST_USE)
    assert sum(name.startswith("fdn.") for name in costs["start"]) <= MODULES_MAX


def test_a_start_compiles_few_dataclasses(costs):
    assert "ConnectionStats" in costs["dataclasses"]  # `dataclasses.asdict` of `node.stats()` needs it to be one
    assert len(costs["dataclasses"]) <= DATACLASSES_MAX


def test_loading_settings_imports_only_the_sections_that_they_name():
    code = "import sys, fdn.config_file as it; it.load({'tasks.slots': 2}, files=[]); print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=120).split()
    assert [it for it in loaded if it.startswith("fdn.services.") and it.endswith(".settings")] == [
        "fdn.services.tasks.settings"
    ]


def test_a_settled_process_starts_with_few_collections_and_keeps_its_threshold():
    costs = costs_of("settled")
    assert costs["collections"] <= 10  # over 100 in a process that is not settled
    assert costs["threshold"] == 800


def test_the_first_call_cast_and_event_import_nothing(costs):
    assert costs["messages"] == []


def test_a_stop_imports_nothing(costs):
    assert costs["stop"] == []


def test_the_first_lock_of_a_member_without_a_log_imports_only_the_requester(tmp_path):
    async def lock_beside_a_voter():
        async with fdn.Node(bind="tcp://127.0.0.1:0", data_dir=tmp_path, expect=1) as voter:
            await voter.kv.put("ready", "yes", timeout=60)
            command = [sys.executable, "-c", LOCK_PROGRAM, voter.endpoint]
            return json.loads(await asyncio.to_thread(subprocess.check_output, command, timeout=120))

    imported = asyncio.run(lock_beside_a_voter())
    assert "fdn.coordination.requests.requester" in imported
    assert not set(imported) & set(ONLY_ON_LOG_REPLICAS)
    assert len(imported) <= LOCK_MODULES_MAX


def test_handing_the_metrics_over_builds_no_unused_component():
    async def stop_beside_a_member():
        async with fdn.Node(bind="tcp://127.0.0.1:0", stateless=True) as member:
            member.serve("echo", lambda value: value)
            command = [sys.executable, "-c", CALL_PROGRAM, member.endpoint]
            return json.loads(await asyncio.to_thread(subprocess.check_output, command, timeout=120))

    imported = asyncio.run(stop_beside_a_member())
    assert "fdn.services.metrics.part" in imported
    assert not {"fdn.events.delivery.acked_delivery", "fdn.registry.resilience", "fdn.runtime.stats"} & set(imported)


@pytest.mark.parametrize(
    ("program", "unused"),
    [
        (CLIENT_PROGRAM, {"fdn.client.inbox", "fdn.client.streams", "fdn.events", "fdn.coordination"}),
        (BLOCKING_PROGRAM, {"asyncio", "logging", "fdn.transports.offload"}),
    ],
    ids=["asyncio", "blocking"],
)
def test_a_client_that_only_calls_imports_little(program, unused):
    async def call_a_member():
        async with fdn.Node(bind="tcp://127.0.0.1:0", stateless=True) as member:
            member.serve("echo", lambda value: value)
            command = [sys.executable, "-c", program, member.endpoint]
            return await asyncio.to_thread(subprocess.check_output, command, text=True, timeout=120)

    imported = asyncio.run(call_a_member()).split()
    assert "fdn.client.core" in imported
    assert not unused & set(imported)


def test_a_forked_node_inherits_all_modules_of_its_start():
    assert [name for name in costs_of("forked")["start"] if name.startswith("fdn.")] == []


def test_a_durable_consumer_of_a_client_imports_no_settings_and_no_data_plane():
    program = "import sys, fdn.services.streams.consumers.clients; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()
    assert not {"fdn.settings", "fdn.runtime.data.data_plane"} & set(loaded)
