// Needs the app of tests/interop/typescript/shop.py at FDN_JOIN. tests/interop/test_typescript.py starts it.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { after, before, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { type Client, connect, type DurableEvent, FdnError, NoRetryError } from "../src/index.js";

function deferred<T = void>() {
  let resolve!: (value: T) => void;
  const promise = new Promise<T>((settle) => {
    resolve = settle;
  });
  return { promise, resolve };
}

describe("with a cluster", { skip: !process.env.FDN_JOIN && "FDN_JOIN names no node", timeout: 240_000 }, () => {
  let client: Client;
  before(async () => {
    client = await connect({ timeout: "60s" });
  });
  after(() => client.close());

  test("values and headers cross to Python and back", async () => {
    const values = {
      at: new Date(1e12),
      big: 2n ** 63n,
      bytes: Uint8Array.of(1),
      vector: Float32Array.of(1),
      map: new Map([[1, 2]]),
    };
    const kinds = ["datetime", "int", "bytes", "ndarray", "dict"];
    const headers = { tenant: "acme" };
    assert.deepEqual(await client.call("kinds", values, { headers }), { values, kinds, headers });
    assert.deepEqual(
      await client.call("math.half", new Float64Array(50_000).fill(3)),
      new Float64Array(50_000).fill(1.5),
    );
  });

  test("a service streams beyond its window, fails with a code, and learns of an abort", async () => {
    const [begun, stopped] = [deferred(), deferred()];
    await using _count = await client.serve("ts.count", async function* (n: number) {
      for (let number = 0; number < n; number++) yield number;
      throw new FdnError("sold_out", "no more");
    });
    await using _wait = await client.serve("ts.wait", async (_, { signal }) => {
      begun.resolve();
      await once(signal, "abort");
      stopped.resolve();
    });
    let read = 0;
    await assert.rejects(
      async () => {
        for await (const number of client.stream("ts.count", 1000)) assert.equal(number, read++);
      },
      { code: "sold_out" },
    );
    assert.equal(read, 1000);
    const aborter = new AbortController();
    const call = client.call("ts.wait", null, { signal: aborter.signal });
    await begun.promise;
    aborter.abort();
    await assert.rejects(call, { code: "cancelled" });
    await stopped.promise;
  });

  test("each handler begins in a clean context", async () => {
    const tenant = new AsyncLocalStorage<number>();
    await using _service = await client.serve("ts.tenant", (number: number) => {
      const found = tenant.getStore();
      tenant.enterWith(number);
      return found ?? "none";
    });
    const found = await Promise.all([1, 2, 3].map((number) => client.call("ts.tenant", number)));
    assert.deepEqual([...found, await client.call("ts.tenant", 4)], ["none", "none", "none", "none"]);
  });

  test("a copy of a handler's context has its signal", async () => {
    await using _service = await client.serve("ts.copy", (_: unknown, context) => {
      const copy = { ...context };
      return copy.signal instanceof AbortSignal && copy.signal === context.signal;
    });
    assert.equal(await client.call("ts.copy", null), true);
  });

  test("a reply keeps its bytes although the next call refills the buffer", async () => {
    const buffer = new Uint8Array(1);
    await using _plain = await client.serve("ts.fill", (number: number) => buffer.fill(number));
    await using _async = await client.serve("ts.fill_async", async (number: number) => buffer.fill(number));
    const numbers = Array.from({ length: 50 }, (_, number) => number);
    for (const name of ["ts.fill", "ts.fill_async"]) {
      const replies = await Promise.all(numbers.map((number) => client.call(name, number)));
      assert.deepEqual(
        replies.map((it) => (it as Uint8Array)[0]),
        numbers,
      );
    }
  });

  test("a hung service makes only its own senders wait, and loses nothing", async () => {
    const [free, done, begun] = [deferred(), deferred(), [] as number[]];
    await using other = await connect({ timeout: "60s" });
    await other.serve("ts.well", () => "well");
    const hang = async ([number]: [number]) => {
      if (number < 0) done.resolve();
      else begun.push(number);
      await free.promise;
    };
    await other.serve("ts.hung", hang, { concurrency: 1 });
    const padding = new Uint8Array(500_000);
    let sent = 0;
    await assert.rejects(
      async () => {
        for (; sent < 1000; sent++) await client.cast("ts.hung", [sent, padding], { timeout: "2s" });
      },
      { code: "deadline_exceeded" },
    );
    await client.cast("ts.well");
    assert.equal(await client.call("ts.well"), "well");
    free.resolve();
    await client.cast("ts.hung", [-1]);
    await done.promise;
    assert.deepEqual(begun, [...Array(sent).keys()]);
  });

  test("one bad submission fails no other of its batch", async () => {
    await client.submit("count_words", { text: "a" }, { id: "taken" });
    const results = ["taken", "b", "c"].map(async (id) =>
      (await client.submit("count_words", { text: "a b" }, { id })).result(),
    );
    const outcomes = await Promise.allSettled(results);
    assert.deepEqual(
      outcomes.map((it) => (it.status === "fulfilled" ? it.value : it.reason.code)),
      ["conflict", 2, 2],
    );
    await assert.rejects(client.submit("count_words", { text: "a" }, { afterS: 1, delay: 1 } as never), {
      code: "bad_request",
    });
  });

  test("a worker retries, gives up, reports progress and is cancelled", async () => {
    const stopped = deferred();
    await using _worker = await client.work(
      "risky",
      async ({ how }, task) => {
        if (how === "final") throw new NoRetryError("never", { code: "sold_out" });
        if (how === "unsendable") return new Set();
        if (how === "slow") {
          task.progress(1, 2, "half");
          await once(task.signal, "abort");
          stopped.resolve();
        }
        if (task.attempt < 2) throw new RangeError("not yet");
        return task.attempt;
      },
      { retries: 1, backoff: 1 },
    );
    assert.equal(await (await client.submit("risky", { how: "once" })).result(), 2);
    for (const [input, code] of [
      [{ how: "final" }, "sold_out"],
      [{ how: "unsendable" }, "bad_request"],
      [["positional"], "bad_request"],
    ]) {
      const run = await client.submit("risky", input);
      await assert.rejects(run.result(), { code });
      assert.equal((await run.info()).attempts, 1);
    }
    const slow = await client.submit("risky", { how: "slow" });
    while ((await slow.info()).progress?.message !== "half") await sleep(20);
    assert.equal(await slow.cancel(), true);
    await stopped.promise;
    await assert.rejects(slow.result(), { code: "cancelled" });
  });

  test("a value above the largest message reaches a worker and returns", async () => {
    await using _worker = await client.work("mirror", ({ data }: { data: Uint8Array }) => data.reverse());
    const data = new Uint8Array(17 * 2 ** 20).fill(7, 0, 10);
    const result = await (await client.submit("mirror", { data }, { timeout: "200s" })).result();
    assert.equal(Buffer.compare(result as Uint8Array, data.reverse()), 0);
  });

  test("a Python workflow has a step here, and takes a signal", async () => {
    await using _worker = await client.work("shout", ({ text }) => text.toUpperCase(), { parameters: ["text"] });
    const run = await client.submit("approve", { text: "yes" });
    await run.signal("approved", "Ann");
    assert.equal(await run.result(), "YES by Ann");
  });

  test("a workflow answers a query and an update", async () => {
    const run = await client.submit("tab");
    assert.equal(await run.query("total"), 0);
    assert.deepEqual([await run.update("add", 2, { id: "a" }), await run.update("add", 2, { id: "a" })], [2, 2]);
    await assert.rejects(run.update("add", "two"), { code: "bad_request" });
    await run.cancel();
  });

  test("submissions with one unique key share a task", async () => {
    const options = { unique: "key", after: "1h", expires: "1h" } as const;
    const first = await client.submit("count_words", { text: "a" }, options);
    assert.equal((await client.submit("count_words", { text: "a" }, options)).id, first.id);
  });

  test("closing finishes a short run, and returns a long one without a crash", async () => {
    const [other, begun, go] = [await connect(), [deferred(), deferred()], deferred()];
    await other.work("chore", async ({ at }, { signal }) => {
      begun[at]?.resolve();
      await (at ? once(signal, "abort") : go.promise);
      return "first";
    });
    const runs = [await client.submit("chore", { at: 0 }), await client.submit("chore", { at: 1 })];
    await Promise.all(begun.map((it) => it.promise));
    const closed = other.close({ grace: 500 });
    go.resolve();
    await closed;
    await using _worker = await client.work("chore", () => "second");
    assert.deepEqual(await Promise.all(runs.map((it) => it.result())), ["first", "second"]);
    assert.equal((await runs[1]?.info())?.crashes, 0);
    await assert.rejects(other.call("math.add", { a: 1, b: 2 }), { code: "cancelled" });
  });

  test("an actor's call with a known id changes nothing", async () => {
    const { add } = client.actor("cart", "ann");
    assert.deepEqual(
      [await add?.({ count: 2 }, { id: "a" }), await add?.({ count: 2 }, { id: "a" }), await add?.({ count: 1 })],
      [2, 2, 3],
    );
  });

  test("a stream stores an id once, and a failed event comes again", async () => {
    await client.system("fdn.stream.create", { name: "mail", subjects: ["mail.>"], copies: 1 });
    const [seen, done] = [[] as DurableEvent[], deferred()];
    for (const id of ["a", "a", "b"]) await client.publish("mail.sent", { id }, { id, key: "ann" });
    await using _consumer = await client.consume(
      "mail.>",
      (event) => {
        if (seen.push(event) === 1) throw new Error("not yet");
        if (event.id === "b") done.resolve();
      },
      { group: "archive", retries: 1, backoff: 1, concurrency: 2 },
    );
    await done.promise;
    assert.deepEqual(
      seen.map((it) => [it.payload, it.attempt]),
      [
        [{ id: "a" }, 1],
        [{ id: "a" }, 2],
        [{ id: "b" }, 1],
      ],
    );
    await assert.rejects(client.publish("unstored", 1, { durable: true }), { code: "not_found" });
  });

  test("a slow subscriber learns how many events it has missed", async () => {
    const [slow, quick] = [await client.subscribe("tick.*", { queueMax: 2 }), await client.subscribe("tick.last")];
    for (let number = 0; number < 6; number++) await client.publish("tick.a", number);
    await client.publish("tick.last", 6);
    for await (const _ of quick) break;
    let count = 0;
    for await (const { payload, missed } of slow) {
      count += 1 + missed;
      assert.equal(payload, count - 1);
      if (payload === 6) break;
    }
  });

  test("a misspelt option is refused", async () => {
    const typo = { ID: "a" } as never;
    const run = client.task("count_words", "a");
    for (const request of [
      () => connect(typo),
      () => client.call("math.add", { a: 1, b: 2 }, typo),
      () => client.stream("math.count", 1, typo).next(),
      () => client.cast("math.add", { a: 1, b: 2 }, typo),
      () => client.serve("ts.typo", () => 1, typo),
      () => client.publish("typo", 1, typo),
      () => client.subscribe("typo", typo),
      async () => client.actor("cart", "typo").add?.({ count: 1 }, typo),
      () => client.lock("typo", typo),
      () => client.kv.put("typo", "1", typo),
      () => client.kv.watch("typo", typo).next(),
      () => run.result(typo),
      () => run.signal("a", 1, typo),
      () => run.update("a", 1, typo),
    ]) {
      await assert.rejects(request, { code: "bad_request", message: "the option ID is unknown" });
    }
  });

  test("a lock takes two commits, and a former hold has no power over the next", async () => {
    let former = await client.lock("gate");
    const commits: number[] = [];
    for (let round = 0; round < 5; round++) {
      await former.release();
      const next = await client.lock("gate");
      await former.release();
      await client.kv.put("gate", "", { lock: next });
      commits.push(next.token - former.token);
      former = next;
    }
    await former.release();
    assert.equal(Math.min(...commits.slice(1)), 2 + 1); // tokens are revisions, and the put takes one
  });

  test("a lock excludes, and fences the writes of its former holder", async () => {
    const first = await client.lock("till");
    await assert.rejects(client.lock("till", { timeout: 300 }), { code: "deadline_exceeded" });
    await client.kv.put("till/sum", "12", { lock: first, ifVersion: 0 });
    const next = client.lock("till");
    await first.release();
    await using second = await next;
    assert.ok(first.signal.aborted && second.token > first.token);
    await assert.rejects(client.kv.add("till/sum", 1, { lock: first }), { code: "conflict" });
    await assert.rejects(client.kv.put("till/sum", "0", { ifVersion: 0 }), { code: "conflict" });
    const since = ((await client.kv.get("till/sum"))?.modified ?? 0) + 1;
    assert.equal(await client.kv.add("till/sum", 1, { lock: second }), 13);
    for await (const { key, text } of client.kv.list("till/")) assert.deepEqual([key, text], ["till/sum", "13"]);
    for await (const { before, now } of client.kv.watch("till/sum", { since })) {
      assert.deepEqual([before?.text, now?.text], ["12", "13"]);
      break;
    }
    assert.deepEqual([await client.kv.delete("till/sum"), await client.kv.get("till/sum")], [true, undefined]);
  });

  test("an addition keeps the expiry of its key, unless its ttl is infinite", async () => {
    const expires = async () =>
      (await client.kv.get("hits"))?.modified === (await client.kv.get("fdn.ttl/hits"))?.modified;
    await client.kv.add("hits", 1, { ttl: "1h" });
    assert.deepEqual([await client.kv.add("hits"), await expires()], [2, true]);
    assert.deepEqual([await client.kv.add("hits", 1, { ttl: Number.POSITIVE_INFINITY }), await expires()], [3, false]);
  });
});
