// Values and their MessagePack: section 4.25 of the specification. A value arrives as itself, or is refused.

import { Decoder, Encoder, ExtData } from "@msgpack/msgpack";
import { FdnError } from "./errors.js";

const BUFFER = 1;
const ARRAY = 2;
const BODY = 3;
const DEPTH_MAX = 100;
const MARK = "\0"; // begins a decoded key that is no plain text

const TYPED = {
  "|i1": Int8Array,
  "<i2": Int16Array,
  "<u2": Uint16Array,
  "<i4": Int32Array,
  "<u4": Uint32Array,
  "<i8": BigInt64Array,
  "<u8": BigUint64Array,
  "<f4": Float32Array,
  "<f8": Float64Array,
  "|u1": Uint8Array,
} as const;

export type TypedArray = InstanceType<(typeof TYPED)[keyof typeof TYPED]>;

/** A numpy array that no typed array can hold, such as a matrix. `dtype` is numpy's type string, such as `<f4`. */
export class NdArray {
  constructor(
    readonly dtype: string,
    readonly shape: readonly number[],
    readonly data: Uint8Array,
    readonly order: "C" | "F" = "C",
  ) {}
}

const encoder = new Encoder({ useBigInt64: true, maxDepth: DEPTH_MAX + 2 });
const decoder = new Decoder({
  useBigInt64: true,
  mapKeyConverter(key) {
    if (typeof key === "string") return key.startsWith(MARK) ? `${MARK}s${key}` : key;
    if (typeof key === "number" || typeof key === "bigint") return `${MARK}n${key}`;
    throw new Error("a map has a key that is neither text nor a number");
  },
});

/** Returns the MessagePack of a value. Throws `bad_request` for a value that would not arrive as itself. */
export function encode(value: unknown): Uint8Array {
  const found = { hasMap: false };
  const plain = prepare(value, 0, found);
  return found.hasMap ? Buffer.concat([...compose(plain)]) : encoder.encode(plain);
}

/** Reads a value. `attachments` are the frames that the envelope's meta lists. */
export function decode(bytes: Uint8Array, attachments: readonly Uint8Array[] = []): unknown {
  try {
    const left: (Uint8Array | undefined)[] = [...attachments];
    let value = decoder.decode(bytes);
    if (value instanceof ExtData && value.type === BODY) {
      const index = indexOf(value);
      value = decoder.decode(take(left, index));
      left.splice(index, 1);
    }
    return revive(value, left, 0);
  } catch (cause) {
    throw new FdnError("bad_request", `a value cannot be read: ${(cause as Error).message}`, { cause });
  }
}

function refuse(what: string): never {
  const hint = "send null, booleans, numbers, strings, arrays, plain objects, Map, Date, bigint or typed arrays";
  throw new FdnError("bad_request", `${what} cannot be sent`, { hint });
}

function prepare(value: unknown, depth: number, found: { hasMap: boolean }): unknown {
  switch (typeof value) {
    case "undefined":
    case "boolean":
      return value;
    case "string":
      return value.isWellFormed() ? value : refuse("a string with a lone surrogate");
    case "number": // the encoder would write a whole number beyond 32 bits as a float
      return Number.isSafeInteger(value) && (value >= 2 ** 32 || value < -(2 ** 31)) ? BigInt(value) : value;
    case "bigint":
      return value >= -(2n ** 63n) && value < 2n ** 64n ? value : refuse("an integer beyond 64 bits");
    case "object":
      if (depth > DEPTH_MAX) refuse(`a value that is circular, or nested more than ${DEPTH_MAX} levels deep,`);
      return value === null ? null : prepareObject(value, (item) => prepare(item, depth + 1, found), found);
    default:
      return refuse(`a ${typeof value}`);
  }
}

function prepareObject(value: object, inner: (item: unknown) => unknown, found: { hasMap: boolean }): unknown {
  if (Array.isArray(value)) return value.map(inner);
  const prototype = Object.getPrototypeOf(value);
  if (prototype === Object.prototype || prototype === null) {
    const entries = Object.entries(value).filter(([, item]) => item !== undefined);
    return Object.fromEntries(entries.map(([key, item]) => [inner(key), inner(item)]));
  }
  if (value instanceof Uint8Array || value instanceof ExtData) return value;
  if (value instanceof Date) return Number.isNaN(value.getTime()) ? refuse("an invalid Date") : value;
  if (value instanceof NdArray) return new ExtData(ARRAY, encode([value.dtype, value.shape, value.order, value.data]));
  if (value instanceof Map) {
    found.hasMap = true;
    const keyOf = (key: unknown) => (typeof key === "object" ? refuse("a Map with an object as key") : inner(key));
    return new Map([...value].map(([key, item]) => [keyOf(key), inner(item)]));
  }
  for (const [dtype, kind] of Object.entries(TYPED)) {
    if (value instanceof kind) {
      return inner(
        new NdArray(dtype, [value.length], new Uint8Array(value.buffer, value.byteOffset, value.byteLength)),
      );
    }
  }
  return refuse(`an instance of ${prototype.constructor?.name ?? "an unknown class"}`);
}

/** Writes the containers here, because the encoder knows only maps whose keys are text. */
function* compose(value: unknown): Generator<Uint8Array> {
  const isRecord = typeof value === "object" && value !== null && Object.getPrototypeOf(value) === Object.prototype;
  const entries = value instanceof Map ? [...value] : isRecord ? Object.entries(value) : undefined;
  const items = entries?.flat() ?? value;
  if (!Array.isArray(items)) return yield encoder.encode(value);
  yield entries ? header(0x80, 0xdf, entries.length) : header(0x90, 0xdd, items.length);
  for (const item of items) yield* compose(item);
}

/** Returns the header of a map or an array, in its shortest or its longest form. */
function header(short: number, long: number, count: number): Uint8Array {
  return count < 16 ? Uint8Array.of(short | count) : Uint8Array.of(long, count >> 24, count >> 16, count >> 8, count);
}

const narrow = (value: bigint): number | bigint => (Number.isSafeInteger(Number(value)) ? Number(value) : value);

function revive(value: unknown, left: (Uint8Array | undefined)[], depth: number): unknown {
  if (typeof value === "bigint") return narrow(value);
  if (typeof value !== "object" || value === null || value instanceof Date) return value;
  if (value instanceof Uint8Array) return new Uint8Array(value); // a view would keep its whole batch alive
  if (value instanceof ExtData) return reviveExtension(value, left);
  if (depth > 10 * DEPTH_MAX) throw new Error("it is nested too deeply");
  if (Array.isArray(value)) return value.map((item) => revive(item, left, depth + 1));
  const record = value as Record<string, unknown>;
  const keys = Object.keys(record);
  for (const key of keys) record[key] = revive(record[key], left, depth + 1);
  if (!keys.some((key) => key.startsWith(MARK))) return record;
  const entries = keys.map((key) => [keyOf(key), record[key]] as const);
  return entries.every(([key]) => typeof key === "string") ? Object.fromEntries(entries) : new Map(entries);
}

function keyOf(key: string): string | number | bigint {
  if (!key.startsWith(MARK)) return key;
  const rest = key.slice(2);
  if (key[1] === "s") return rest;
  return /^-?\d+$/.test(rest) ? narrow(BigInt(rest)) : Number(rest);
}

function reviveExtension(extension: ExtData, left: (Uint8Array | undefined)[]): unknown {
  if (extension.type === BUFFER) return new Uint8Array(take(left, indexOf(extension)));
  if (extension.type !== ARRAY) return extension;
  type Fields = [dtype: string, shape: number[], order: "C" | "F", data: Uint8Array | number];
  const [dtype, shape, order, data] = decoder.decode(extension.data as Uint8Array) as Fields;
  const bytes = new Uint8Array(typeof data === "number" ? take(left, data) : data);
  if (shape.length !== 1 || !Object.hasOwn(TYPED, dtype)) return new NdArray(dtype, shape, bytes, order);
  return new TYPED[dtype as keyof typeof TYPED](bytes.buffer);
}

const indexOf = (extension: ExtData): number => Buffer.from(extension.data as Uint8Array).readUInt16BE();

/** Gives each attachment once, so that a body which names one a million times cannot fill the memory. */
function take(left: (Uint8Array | undefined)[], index: number): Uint8Array {
  const part = left[index];
  if (part === undefined) throw new Error(`attachment ${index} has not come, or is named twice`);
  left[index] = undefined;
  return part;
}
