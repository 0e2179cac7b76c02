"""The TypeScript package: its linter, its own tests beside a real node, and its way into an empty folder."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys

import pytest

import fdn.sync
from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port
from fdn.testing import ProcessCluster, eventually
from tests.interop.peers import HERE, PATIENCE_S, PATIENT, ROOT, why_not
from tools.clients.typescript_build import PACKAGE, TSC

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(bool(why_not("typescript")), reason=why_not("typescript")),
]

APP = "tests.interop.typescript.shop:app"
PAGE = ROOT / "docs" / "how-to" / "use-another-language.md"
STRICT = ("--strict", "--module", "nodenext", "--target", "es2022", "--types", "node")


@pytest.fixture(scope="module")
def node():
    with ProcessCluster(environment=PATIENT) as cluster:
        yield cluster.start(1, app=APP)[0]


def environment(node):
    return {**os.environ, "FDN_JOIN": node.endpoint, "FDN_CLUSTER": "test", "FDN_KEY_FILE": ""}


def run(*command, cwd, env=None):
    done = subprocess.run(command, cwd=cwd, env=env, capture_output=True, text=True, timeout=500, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    """A copy of the package, so that nothing is built in the checkout."""
    folder = tmp_path_factory.mktemp("typescript") / "package"
    shutil.copytree(PACKAGE, folder, ignore=shutil.ignore_patterns("node_modules", "dist", "build"))
    (folder / "node_modules").symlink_to(PACKAGE / "node_modules")
    return folder


@pytest.fixture(scope="module")
def project(source, tmp_path_factory):
    """An empty folder, in which the packed package is installed."""
    folder = tmp_path_factory.mktemp("project")
    run("npm", "pack", "--pack-destination", folder, cwd=source)
    (folder / "package.json").write_text('{"type": "module"}')
    options = ("--prefer-offline", "--ignore-scripts", "--no-audit", "--no-fund")
    run("npm", "install", *options, *folder.glob("*.tgz"), "@types/node@20", cwd=folder)
    return folder


def test_the_linter_finds_nothing_and_the_lock_file_names_no_registry():
    run("npm", "run", "lint", "--", "--error-on-warnings", cwd=PACKAGE)
    assert '"resolved"' not in (PACKAGE / "package-lock.json").read_text()


def test_the_packages_own_tests_pass(source, node):
    assert re.search(r"fail 0\b.*skipped 0\b", run("npm", "test", cwd=source, env=environment(node)), re.DOTALL)


@pytest.mark.long
def test_the_manuals_programs_run_on_the_packed_package(project, node):
    for name, code in zip(("worker", "tour"), re.findall(r"```ts\n(.*?)```", PAGE.read_text(), re.DOTALL), strict=True):
        (project / f"{name}.ts").write_text(code.replace("tcp://127.0.0.1:7400", node.endpoint))
    assert len((project / "worker.ts").read_text().splitlines()) <= 10
    run(TSC, *STRICT, "worker.ts", "tour.ts", cwd=project)
    with (
        subprocess.Popen(["node", "worker.js"], cwd=project, env=environment(node)) as worker,
        node.client() as client,
    ):
        try:
            assert client.submit("shout", "hello").result(PATIENCE_S) == "HELLO"
            worker.terminate()
            assert worker.wait(PATIENCE_S) == 0
        finally:
            worker.kill()
    printed = run("node", "tour.js", cwd=project, env=environment(node))
    assert printed.splitlines() == ["5", "0", "1", "6", "{ at: 1970-01-01T00:00:00.000Z }"]


WORKERS = {
    "worker.mjs": """
import { connect } from "fdn-client";
await (await connect({ timeout: "60s" })).work("say_mjs", ({ text }) => console.log(text));
""",
    "worker.py": """
import fdn.sync
@fdn.App("worker").task
def say_py(text: str) -> None:
    print(text, flush=True)
fdn.sync.Client(timeout=60).work(say_py).wait()
""",
}


@pytest.mark.long
@pytest.mark.parametrize(("program", "suffix"), [("node", "mjs"), (sys.executable, "py")], ids=["typescript", "python"])
def test_a_thawed_worker_begins_no_run_that_it_has_lost(project, node, program, suffix):
    name, file = f"say_{suffix}", f"worker.{suffix}"
    (project / file).write_text(WORKERS[file])
    with (
        subprocess.Popen([program, file], cwd=project, env=environment(node), stdout=subprocess.PIPE) as worker,
        node.client() as client,
    ):
        try:
            client.submit(name, text="before").result(PATIENCE_S)
            worker.send_signal(signal.SIGSTOP)
            stale = client.submit(name, text="stale")
            eventually("the node gives the worker up", lambda: not client.tasks.counts(name)[0].nodes)
            assert stale.info().crashes == 0
            assert stale.cancel()
            worker.send_signal(signal.SIGCONT)
            client.submit(name, text="after").result(PATIENCE_S)
        finally:
            worker.kill()
        assert worker.stdout.read().split() == [b"before", b"after"]


@pytest.mark.long
def test_the_compiler_finds_ten_misuses_of_a_python_app(project):
    run(sys.executable, "-m", "fdn.cli", "schema", APP, "--format", "typescript", "--out", project / "api.ts", cwd=ROOT)
    program = shutil.copy(HERE / "typescript" / "misuses.ts", project)
    assert (project / "misuses.ts").read_text().count("@ts-expect-error") == 10
    run(TSC, *STRICT, "--noEmit", program, cwd=project)


THREAD = """
const { Worker, isMainThread } = require("node:worker_threads");
if (isMainThread) new Worker(__filename).on("error", (error) => console.log(error.message));
else require("fdn-client").connect({ timeout: "60s" }).then((client) => {
  throw new Error(JSON.stringify({ cart: client.actor("cart", "ann") }));
});
"""


@pytest.mark.long
def test_a_commonjs_thread_logs_an_actor_and_ends_without_its_process(project, node):
    (project / "thread.cjs").write_text(THREAD)
    assert run("node", "thread.cjs", cwd=project, env=environment(node)) == '{"cart":{}}\n'


THREADS = """
import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync, readlinkSync } from "node:fs";
import { isMainThread, parentPort, Worker } from "node:worker_threads";
import { connect } from "fdn-client";
const children = () => readFileSync(`/proc/${readlinkSync("/proc/thread-self")}/children`, "ascii").trim();
if (isMainThread) {
  const worker = new Worker(new URL(import.meta.url));
  await once(worker, "message");
  %s
} else {
  const client = await connect({ timeout: "60s" });
  await client.serve("mirror", (value) => value);
  const large = Float64Array.from({ length: 20_000 }, (_, at) => at);
  const call = async () => assert.deepEqual(await client.call("mirror", large), large);
  const ready = () => parentPort.postMessage("ready");
  %s
}
"""
TERMINATE = "await worker.terminate();"
THREAD_ENDS = {
    "terminated while it calls": (TERMINATE, "await call(); ready(); while (true) await call();"),
    "terminated after its close": (TERMINATE, "await client.close(); assert(!children()); ready(); while (true);"),
    "unreferenced": ("worker.unref();", "ready();"),
    "ended by an exit": ("process.exit(0);", "ready();"),
    "finished after the loss of its child": (
        "",
        """process.kill(Number(children()), "SIGKILL");
        await new Promise((resolve) => client.on("connect", resolve));
        await client.system("fdn.node.ping"); await client.close(); ready();""",
    ),
}


@pytest.mark.parametrize("end", THREAD_ENDS)
def test_a_process_outlives_a_thread_that_is(end, project, node):
    """A leftover child would keep standard error open, so `run` would not return."""
    (project / "threads.mjs").write_text((THREADS % THREAD_ENDS[end]).replace("mirror", end.replace(" ", "_")))
    run("node", "threads.mjs", cwd=project, env=environment(node))


PRELUDE = """
import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { connect } from "fdn-client";
const client = await connect({ timeout: "60s" });
"""
RULES = {
    "parameters name a service's positional arguments": """
await client.serve("sum", ({ a, b }) => a + b, { parameters: ["a", "b"] });
assert.deepEqual([await client.call("sum", [2, 3]), await client.call("sum", { a: 2, b: 3 })], [5, 5]);
await assert.rejects(client.call("sum", [1, 2, 3]), { code: "bad_request" });
""",
    "a call's timeout starts when its caller yields": """
await client.serve("double", (number) => 2 * number);
const answer = client.call("double", 2, { timeout: "60s" });
const now = performance.now.bind(performance);
performance.now = () => now() + 61_000; // stands for a synchronous block
assert.equal(await answer, 4);
""",
    "a close ends a watch quietly": """
const next = client.kv.watch("quiet").next();
await client.close();
assert.equal((await next).done, true);
""",
    "a watch starts at its call": """
for (let round = 0; round < 20; round++) {
  const watch = client.kv.watch("early", { signal: AbortSignal.timeout(60_000) });
  await client.kv.put("early", `${round}`);
  await client.kv.put("early", "later");
  const change = (await watch.next()).value;
  assert.equal(change.now.text, `${round}`);
}
""",
    "a destroyed Readable ends its quiet subscription or stream": """
const { Readable } = await import("node:stream");
await client.serve("silent", async function* (_, { signal }) {
  yield 1;
  await new Promise((resolve) => signal.addEventListener("abort", resolve));
});
const subscription = await client.subscribe("seldom");
await client.publish("seldom", 1);
for (const source of [subscription, client.stream("silent")]) {
  const readable = Readable.from(source);
  await new Promise((resolve) => readable.on("data", resolve));
  await new Promise(setImmediate);
  await new Promise((resolve) => readable.destroy().on("close", resolve));
}
""",
    "a stream reads its input at its call": """
await client.serve("once", async function* ({ page }) { yield page; });
const input = { page: 0 };
const pages = client.stream("once", input);
input.page = 1;
assert.equal((await pages.next()).value, 0);
""",
    "a lock's waiter outlasts a pause beyond its ttl": """
const holder = await client.lock("paused", { ttl: "1h" });
const waiter = client.lock("paused", { ttl: "30s" });
const now = performance.now.bind(performance);
performance.now = () => now() + 31_000; // stands for a pause
await holder.release();
assert.equal((await waiter).signal.aborted, false);
""",
    "a submission's timeout names the submission": """
const { setImmediate } = globalThis;
globalThis.setImmediate = () => {}; // the batch never leaves
const submitted = client.submit("late", {}, { timeout: 0 });
globalThis.setImmediate = setImmediate;
await assert.rejects(submitted, { code: "deadline_exceeded", message: /no node has confirmed the submission/ });
""",
    "a close fails no call beside another instance": """
let former;
let isDeployed = false;
const deploy = async () => {
  const next = await connect({ timeout: "60s" });
  await next.serve("deployed", () => new Promise((resolve) => setTimeout(resolve, 5)));
  await former?.close();
  former = next;
};
await deploy();
const callers = Array.from({ length: 8 }, async () => { while (!isDeployed) await client.call("deployed"); });
for (let round = 0; round < 10; round++) await deploy();
isDeployed = true;
await Promise.all(callers);
await former.close();
""",
    "a close waits for a subscription's loop": """
const subscription = await client.subscribe("backlog");
await client.publish("backlog", 1);
let closing;
for await (const _ of subscription) {
  closing ??= client.close();
  for (let turn = 0; turn < 5; turn++) await new Promise(setImmediate);
  await client.cast("math.add", { a: 1, b: 2 });
}
""",
    "calls share one listener of their signal": """
const aborter = new AbortController();
const { signal } = aborter;
const calls = Array.from({ length: 20 }, () => client.call("nobody", 0, { signal }).catch((error) => error.code));
assert.equal(getEventListeners(signal, "abort").length, 1);
aborter.abort();
assert.deepEqual(new Set(await Promise.all(calls)), new Set(["cancelled"]));
assert.equal(getEventListeners(signal, "abort").length, 0);
""",
    "a burst of writes exceeds the window of its session": """
const counts = await Promise.all(Array.from({ length: 700 }, () => client.kv.add("burst")));
assert.deepEqual([new Set(counts).size, Math.max(...counts)], [700, 700]);
""",
    "a name, labels and a stream's instance address one client": """
const twins = [];
for (const name of ["gpu-1", "gpu 2/ü"]) {
  const twin = await connect({ name, timeout: "60s" });
  await twin.serve("twin", async function* () { yield twin.name; }, { labels: { card: "big" }, weight: 3 });
  twins.push(twin);
}
for (const [at, name] of ["gpu-1", "gpu_2__"].entries()) {
  const stream = client.stream(`twin@${name}`);
  assert.deepEqual([await Array.fromAsync(stream), stream.instance], [[name], twins[at].id]);
}
const rows = (await client.system("fdn.node.services")).filter((it) => it.service === "twin");
assert.deepEqual(rows.map((it) => [it.labels.card, it.weight]), [["big", 3], ["big", 3]]);
await Promise.all(twins.map((it) => it.close()));
""",
    "a flush rejects once after casts to nobody": """
let warnings = 0;
client.on("warning", () => warnings++);
for (let count = 0; count < 100; count++) await client.cast("nobody");
await assert.rejects(client.flush(), { code: "not_found" });
await client.flush();
assert.equal(warnings, 1);
""",
    "the release of a lost lock rejects once": """
const lock = await client.lock("lapsed", { ttl: "30s" });
const now = performance.now.bind(performance);
performance.now = () => now() + 31_000; // stands for a pause
await assert.rejects(lock.release(), { code: "conflict" });
await lock.release();
""",
    "baggage passes a service and a task, and reaches no other call": """
const trace = `00-${"a".repeat(32)}-${"b".repeat(16)}-01`;
await client.serve("last", (_, { headers, trace }) => [headers.tenant, headers.own, trace.includes("a".repeat(32))]);
await client.work("between", () => client.call("last", null, { headers: { own: "2" } }));
await client.serve("first", async () => (await client.submit("between")).result());
const both = [client.call("first", null, { trace, headers: { tenant: "acme", own: "1" } }), client.call("first")];
assert.deepEqual(await Promise.all(both), [["acme", "2", true], [null, "2", false]]);
""",
}


@pytest.mark.parametrize("rule", RULES)
def test_a_program_can_rely_on(rule, project, node):
    (project / "rule.mjs").write_text(f"{PRELUDE}{RULES[rule]}await client.close();")
    run("node", "rule.mjs", cwd=project, env=environment(node))


@contextlib.contextmanager
def started(project, node, code):
    """Run a program that prints `ready` first. `await told()` waits for a line of input, and `say` prints one."""
    prelude = """
const told = () => new Promise((resolve) => process.stdin.once("data", resolve));
const say = (...words) => console.log(words.join(" "));
"""
    (project / "started.mjs").write_text(f"{PRELUDE}{prelude}{code}await client.close(); process.stdin.destroy();")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    with launch(["node", project / "started.mjs"], env=environment(node), **pipes) as program:
        assert program.stdout.readline() == "ready\n"
        yield program


def said(program, count=1):
    return [program.stdout.readline().strip() for _ in range(count)]


REPORTED = """
await client.subscribe("unread", { queueMax: 2 });
const last = await client.subscribe("unread.last");
for (let number = 0; number < 5; number++) await client.publish("unread", number);
await client.publish("unread.last");
for await (const _ of last) break;
say("ready");
await told();
"""


def test_the_list_of_clients_shows_the_language_and_the_queues(project, node):
    with started(project, node, REPORTED), node.client(PATIENCE_S) as script:
        listed = script.call("fdn.client.ls", {}, channel="coordination")["clients"]
    [row] = [it for it in listed if any(each["name"] == "unread" for each in it["subscriptions"])]
    assert re.fullmatch(r"client pid \d+", row["name"])
    assert (row["language"], row["backlog"], row["dropped"]) == ("typescript", 2, 3)


RETRIED = """
await client.serve("retried", (number, { attempt }) => {
  say(number, attempt);
  if (attempt === 1) throw new Error("not yet");
  return new Set(); // no caller gets the result
});
say("ready");
await told();
"""


def test_an_at_least_once_cast_runs_until_its_handler_returns(project, node):
    with started(project, node, RETRIED) as program, node.client(PATIENCE_S) as script:
        script.cast("retried", 7, delivery="at_least_once")
        assert said(program, 2) == ["7 1", "7 2"]
        assert program.communicate("\n", PATIENCE_S)[0] == ""


GROUP = """
const events = await client.subscribe("chores", { queue: "staff", queueMax: 1 });
say("ready");
for await (const event of events) {
  if (event.payload < 2) continue;
  say(event.payload);
  await told();
  %s
}
"""
LOOP_ENDS = {
    "break;": [2, 3, 4],
    "events.ack(event); break;": [3, 4],
    "process.kill(process.pid, 'SIGKILL');": [2, 3, 4],
}


@pytest.mark.parametrize("end", LOOP_ENDS)
def test_a_groups_unhandled_events_go_to_another_member(end, project, node):
    with started(project, node, GROUP % end) as program, node.client(PATIENCE_S) as script:
        for number in range(5):
            script.publish("chores", number, delivery="at_least_once")
        script.flush()
        assert said(program) == ["2"]
        heard = []
        script.subscribe("chores", lambda event: heard.append(event.payload), queue="staff")
        program.communicate("\n", PATIENCE_S)
        eventually("the last event arrives", lambda: 4 in heard, PATIENCE_S)
        assert heard == LOOP_ENDS[end]


STREAMS = """
const { promise: isOver, resolve: end } = Promise.withResolvers();
let hasEnded = false;
await client.serve("numbers", async function* () {
  for (let number = 0; !hasEnded; number++) {
    yield number;
    await new Promise((resolve) => setTimeout(resolve, 2));
  }
});
await client.serve("patient", () => isOver);
const reader = await connect({ timeout: "60s" });
const answer = reader.call("patient", null, { timeout: "300s" });
let count = 0;
let endsAt;
for await (const number of reader.stream("numbers")) {
  assert.equal(number, count++);
  if (number === 0) void told().then(() => (endsAt = count + 600)); // beyond the stream's window
  if (number === 0) say("ready");
  hasEnded ||= count === endsAt;
}
end("whole");
say(await answer);
await reader.close();
"""


@pytest.mark.long
def test_open_calls_and_streams_outlive_the_stops_of_their_nodes(project):
    with ProcessCluster(environment=PATIENT) as cluster:
        first, second = cluster.start(2)
        with started(project, first, STREAMS) as program:
            first.stop()
            cluster.start(1)
            second.stop()
            assert program.communicate("\n", PATIENCE_S)[0] == "whole\n"


FOLLOWED = """
const events = await client.subscribe("followed");
say("ready");
for await (const { payload } of events) {
  say(payload);
  if (payload === 19) break;
}
"""


def test_at_least_once_events_follow_a_client_from_a_killed_node(project):
    with ProcessCluster() as cluster:
        first, second = cluster.start(2)
        with started(project, first, FOLLOWED) as program, second.client(PATIENCE_S) as script:
            for number in range(20):
                script.publish("followed", number, delivery="at_least_once")
                if number == 9:
                    assert said(program, 10) == [*map(str, range(10))]
                    first.kill()
            assert said(program, 10) == [*map(str, range(10, 20))]


WEDGED = """
const caller = await connect({ timeout: "60s" });
await caller.call("wedge", 0);
await client.serve("refugee", () => 1);
const moves = [caller, client].map((it) => new Promise((resolve) => it.on("connect", resolve)));
say("ready");
say(...(await Promise.all(moves)).map((it) => it.name));
await told();
await caller.close();
"""


@pytest.mark.long
def test_a_caller_and_a_server_leave_a_wedged_node(project):
    with ProcessCluster(environment={"FDN_DATA__STALL_MAX_S": "3"}) as cluster:
        [first] = cluster.start(1, app="tests.interop.typescript.wedging:app")
        [second] = cluster.start(1)
        with started(project, first, WEDGED) as program, second.client(PATIENCE_S) as script:
            script.cast("wedge", 600)
            assert said(program) == [f"{second.name} {second.name}"]
            eventually("the service has moved", lambda: script.call("refugee") == 1, PATIENCE_S)
            first.kill()


def test_a_write_outlasts_a_cluster_that_has_forgotten_its_session(project):
    write = 'console.log(await client.kv.add("count", 1, { timeout: "60s" }));'
    wait = 'await new Promise((resolve) => client.on("connect", resolve));'
    (project / "forgotten.mjs").write_text(f"{PRELUDE}{write}{wait}{write}await client.close();")
    with contextlib.ExitStack() as stack:
        endpoint = f"tcp://127.0.0.1:{free_port(4)}"  # any connection could take an ephemeral port between the nodes
        first = stack.enter_context(fdn.sync.Node(cluster="test", bind=endpoint, data_dir=":temp:"))
        command = ["node", project / "forgotten.mjs"]
        program = stack.enter_context(launch(command, env=environment(first), stdout=subprocess.PIPE))
        assert program.stdout.readline() == b"1\n"
        first.close()
        stack.enter_context(fdn.sync.Node(cluster="test", bind=endpoint, data_dir=":temp:"))
        assert program.stdout.readline() == b"1\n"


REPLACED = """
for (let count = 0; count < 20; count++) await client.kv.add("count");
const watch = client.kv.watch("count");
await client.kv.add("count");
console.log((await watch.next()).value.now.text);
await new Promise((resolve) => client.on("connect", resolve));
const requests = [watch.next(), client.kv.get("count", { timeout: "60s" })];
console.log(...(await Promise.all(requests.map((it) => it.catch((error) => error.code)))));
await client.close();
"""


def test_an_emptied_cluster_ends_a_watch_and_refuses_a_read(project, tmp_path):
    (project / "replaced.mjs").write_text(PRELUDE + REPLACED)
    with contextlib.ExitStack() as stack:
        endpoint = f"tcp://127.0.0.1:{free_port(4)}"
        first = stack.enter_context(fdn.sync.Node(cluster="test", bind=endpoint, data_dir=tmp_path / "first"))
        first.kv.put("begun", "")
        command = ["node", project / "replaced.mjs"]
        program = stack.enter_context(launch(command, env=environment(first), stdout=subprocess.PIPE))
        assert program.stdout.readline() == b"21\n"
        first.close()
        stack.enter_context(fdn.sync.Node(cluster="test", bind=endpoint, data_dir=tmp_path / "empty"))
        assert program.stdout.readline() == b"conflict config\n"


HELD = """
const lost = new Promise((resolve) => client.on("disconnect", resolve));
console.log("connected");
await lost;
client.kv.watch("key");
const requests = [client.kv.get("key", { timeout: 50 }), client.kv.put("key", "1", { timeout: 50 })];
console.log(...(await Promise.all(requests.map((it) => it.catch((error) => error.code)))));
await client.close();
"""


def test_a_request_behind_a_watch_names_the_outage(project):
    (project / "held.mjs").write_text(PRELUDE + HELD)
    with (
        fdn.sync.Node(cluster="test", bind="tcp://127.0.0.1:0") as node,
        launch(["node", project / "held.mjs"], env=environment(node), stdout=subprocess.PIPE) as program,
    ):
        assert program.stdout.readline() == b"connected\n"
        node.close()
        assert program.stdout.readline() == b"unreachable unreachable\n"


OVERSIZED = """
import { connect } from "fdn-client";
const client = await connect({ timeout: "60s" });
for (const mebibytes of [20, 40]) {
  await client.call("nobody", new Uint8Array(mebibytes * 2 ** 20)).catch((error) => console.log(error.code));
}
await client.close();
"""


def test_a_client_learns_its_nodes_limit_for_a_body(project):
    (project / "oversized.mjs").write_text(OVERSIZED)
    with ProcessCluster(environment={"FDN_DATA__FRAME_BYTES_MAX": str(32 * 2**20)}) as cluster:
        [node] = cluster.start(1)
        assert run("node", "oversized.mjs", cwd=project, env=environment(node)) == "not_found\nbad_request\n"


RETRY = """
import { once } from "node:events";
import { connect } from "fdn-client";
const client = await connect({ timeout: "2s" });
const lock = await client.lock("till", { ttl: "1h" });
console.log("held");
await once(process.stdin, "data");
await lock.release();
console.log("released");
await client.lock("till", { timeout: "60s" });
console.log("held again");
process.exit(0);
"""


@pytest.mark.long
def test_a_retry_does_not_wait_behind_a_release_that_failed_in_an_outage(project):
    (project / "retry.mjs").write_text(RETRY)
    with ProcessCluster(environment=PATIENT, faults=True) as cluster:  # the proxy keeps the node's address
        node = cluster.start(1)[0]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen(["node", "retry.mjs"], cwd=project, env=environment(node), **pipes) as program:
            try:
                assert program.stdout.readline() == "held\n"
                node.kill()
                print(file=program.stdin, flush=True)
                assert program.stdout.readline() == "released\n"
                node.start()
                assert program.stdout.readline() == "held again\n"
            finally:
                program.kill()
