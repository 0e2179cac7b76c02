import assert from "node:assert/strict";
import { test } from "node:test";
import { runInNewContext } from "node:vm";
import { ExtData, encode as reference } from "@msgpack/msgpack";
import { FdnError, toWire } from "../src/errors.js";
import { decode, encode, NdArray } from "../src/values.js";
import { decodeBatch, encodeBatch, Kind } from "../src/wire.js";

const hex = (value: unknown) => Buffer.from(encode(value)).toString("hex");

test("a value arrives as itself", () => {
  for (const value of [
    null,
    -1.5,
    Date.now(),
    2n ** 64n - 1n,
    -(2n ** 63n),
    "Zoë 🙂",
    `\ufeff${"a".repeat(300)}`,
    JSON.parse('{"__proto__": {"a": 1}}'),
    new Map<unknown, unknown>([
      [null, 1],
      [true, 2],
      [Uint8Array.of(1), 3],
      [[1, "a"], 4],
    ]),
    new Date("1960-02-03T04:05:06.789Z"),
    Uint8Array.of(0, 255),
    Float32Array.of(0.5, 2, 3).subarray(1),
    BigInt64Array.of(-1n),
    new NdArray("|i1", [2, 1], Uint8Array.of(1, 2)),
    new NdArray("|S2", [1], Uint8Array.of(104, 105)),
    new NdArray('{"fields":[{"name":"a","dtype":"|u1","offset":0}],"itemsize":1}', [2], Uint8Array.of(1, 2)),
    {
      "\0n1": [{}],
      text: new Map<unknown, unknown>([
        [1, { at: new Date(0) }],
        ["a", [2n ** 60n]],
      ]),
    },
    new Map(Array.from({ length: 20 }, (_, key) => [key, key])),
  ]) {
    assert.deepEqual(decode(encode(value)), value);
  }
});

test("a whole number is never written as a float", () => {
  assert.equal(hex(2 ** 40), "cf0000010000000000");
  assert.equal(hex(-(2 ** 40)), "d3ffffff0000000000");
});

test("a value has the bytes that @msgpack/msgpack gives it, at the limit of each form", () => {
  const limits = [0, 1, 2, 4, 8, 16, 32, 2 ** 7, 2 ** 8, 2 ** 15].flatMap((it) => [it, it + 1, Math.abs(it - 1)]);
  const numbers = [
    ...limits,
    2 ** 16 - 1,
    2 ** 16,
    2 ** 31,
    2 ** 32 - 1,
    2 ** 53,
    0.1,
    Number.NaN,
    Number.POSITIVE_INFINITY,
  ];
  const sized = [...limits.filter((it) => it < 1000), 2 ** 16].flatMap((length) => [
    "a".repeat(length),
    "é".repeat(length),
    new Uint8Array(length).fill(7),
    new ExtData(9, new Uint8Array(length).fill(7)),
    new Array(length),
    Object.fromEntries(Array.from({ length }, (_, at) => [`k${at}`, at])),
  ]);
  const negative = numbers.filter((it) => it !== 2 ** 32 - 1).map((it) => -it);
  for (const value of [...numbers, ...negative, ...sized, true, false, new Date(1), new Date(-1), new Date(1000)]) {
    assert.equal(hex([value, 1]), Buffer.from(reference([value, 1])).toString("hex"));
  }
});

test("a getter may encode another value", () => {
  const value = {
    get inner() {
      return hex("a");
    },
  };
  assert.deepEqual(decode(encode(["first", value])), ["first", { inner: "a161" }]);
});

test("any other value is refused", () => {
  const circle: unknown[] = [];
  circle.push(circle);
  const others = [new Set([1]), new URL("http://a"), new ArrayBuffer(1), /a/, () => 1, Symbol(), new Error("a")];
  for (const value of [...others, new Date(Number.NaN), 2n ** 64n, "\ud800", circle, new Map([[{}, 1]])]) {
    assert.throws(() => encode({ value }), { code: "bad_request" });
  }
});

test("an unreadable body fails only its own envelope", () => {
  const bodies = [Buffer.from("d40301", "hex"), encode("good")];
  const frame = encodeBatch(bodies.map((body) => [{ kind: Kind.REPLY, id: 2n ** 64n - 1n, body }, 0]));
  const [bad, good] = decodeBatch(frame, []);
  assert.throws(() => bad?.value(), { code: "bad_request" });
  assert.deepEqual([good?.id, good?.value()], [2n ** 64n - 1n, "good"]);
});

test("a damaged batch throws nothing but bad_request", () => {
  const body = encode({ list: [1.5, "text", new Date(0), Float64Array.of(1)], bytes: new Uint8Array(300) });
  const frame = encodeBatch([[{ kind: Kind.CALL, to: "a.b", meta: new Map([[6, [0]]]), body }, 5]]);
  for (let at = 0; at < 90; at++) {
    assert.deepEqual(decodeBatch(frame.subarray(0, at), []), []);
    for (const octet of [0x00, 0x8f, 0xc1, 0xc6, 0xc9, 0xd5, 0xdd, 0xdf]) {
      for (const envelope of decodeBatch(Buffer.from(frame).fill(octet, at, at + 1), [body])) {
        try {
          envelope.value();
        } catch (error) {
          assert.equal((error as { code?: string }).code, "bad_request");
        }
      }
    }
  }
});

test("a value of another realm is sent", () => {
  const source = "({ at: new Date(0), map: new Map([[1, Uint8Array.of(2)]]), numbers: Float32Array.of(1) })";
  assert.equal(hex(runInNewContext(source)), hex(runInNewContext(source, { Date, Map, Uint8Array, Float32Array })));
});

test("whatever is thrown can be sent, with its reason", () => {
  const circle = new Error("declined");
  circle.cause = circle;
  for (const thrown of [
    circle,
    new TypeError("fetch failed", { cause: new AggregateError([new Error("declined")]) }),
    { code: 402, message: "declined" },
    Object.assign(new Error("declined"), { stack: ["a frame"] }),
    new FdnError("conflict", "declined", { details: { start: "🙂".slice(0, 1) } }),
  ]) {
    assert.match((decode(encode(toWire(thrown))) as { message: string }).message, /declined/);
  }
  const { proxy, revoke } = Proxy.revocable({}, {});
  revoke();
  assert.equal(toWire(proxy).code, "remote");
});

test("a thrown error travels without its credentials", () => {
  for (const [template, secret] of [
    ["no db://me:%s@host/shop", "p@ss"],
    ["no smtp://me@shop.example:%s@host/a", "a/b+c"],
    ["Command failed: dump --db-password %s --all", "hunter2"],
    ["GET /?access_token=%s&page=2", "1234-abc"],
    ['{"apiKey": "%s", "n": 1}', "two words"],
    ["Authorization: %s\nHost: a", "Basic aHVudGVy"],
    ["got %s twice", "eyJhbGciOiJIUzI1NiJ9.e30.abc"],
  ] as const) {
    const cause = new Error(template.replace("%s", secret));
    assert.equal(toWire(cause).message, template.replace("%s", "[redacted]"));
    assert.ok(!JSON.stringify(toWire(new FdnError("conflict", "no", { cause }))).includes(secret));
  }
  assert.equal(toWire(new Error("lock a, token=17")).message, "lock a, token=17");
  assert.equal(toWire(new FdnError("denied", "token: expired")).message, "token: expired");
});
