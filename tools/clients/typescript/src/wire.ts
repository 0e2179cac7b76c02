// Batches and envelopes: sections 4 and 8 of the specification. A body is read only by its receiver.

import { decode, encode } from "./values.js";

export const Kind = {
  HELLO: 1,
  WELCOME: 2,
  REFUSED: 3,
  BYE: 4,
  CALL: 5,
  REPLY: 6,
  ERROR: 7,
  ITEM: 8,
  END: 9,
  CANCEL: 10,
  CAST: 11,
  SUBSCRIBE: 12,
  UNSUBSCRIBE: 13,
  EVENT: 14,
  ACK: 15,
  CREDIT: 16,
  CORE: 18,
  HANDLED: 22,
} as const;

export const Meta = {
  TRACE: 1,
  KEY: 2,
  DEDUP_ID: 4,
  ATTACHMENTS: 6,
  ORIGIN: 7,
  SEQUENCE: 10,
  HEADERS: 11,
  ATTEMPT: 14,
  MISSED: 17,
  WINDOW: 18,
  REQUEST_STREAM: 19,
  DELIVERY: 20,
  STAMP: 31,
  TERM: 42,
  INSTANCE: 36,
  NEXT: 44,
} as const;

export type Channel = "coordination" | "data" | "events";
export type Id = number | bigint;
export type MetaMap = ReadonlyMap<number, unknown>;

export interface Outgoing {
  kind: number;
  to?: string;
  id?: Id;
  meta?: MetaMap;
  /** MessagePack. The default is nil. */
  body?: Uint8Array;
}

export interface Incoming {
  kind: number;
  to: string;
  id: Id;
  deadlineMs: number;
  meta: MetaMap;
  /** The octets of the body and its attachments. */
  size: number;
  /** Decodes the body. Throws `bad_request` if it cannot. */
  value(): unknown;
}

export const NIL = Uint8Array.of(0xc0);
export const BODY_BYTES_ASSUMED = 16 * 2 ** 20; // of a node that states no limit
const NO_META: MetaMap = new Map();
const WITH_CREDIT: ReadonlySet<number> = new Set([Kind.CALL, Kind.ITEM, Kind.END, Kind.CAST, Kind.EVENT]);

let lastId = Math.floor(Math.random() * 2 ** 30);

/** Returns an id that no call, subscription or service of this process has. */
export const newId = (): number => ++lastId;

export const isPost = ({ kind }: Outgoing): boolean => kind === Kind.CAST || kind === Kind.EVENT;

export const needsCredit = (kind: number): boolean => WITH_CREDIT.has(kind);

/** Returns the parts of one envelope. */
export function encodeEnvelope(
  { kind, to = "", id = 0, meta, body = NIL }: Outgoing,
  deadlineMs: number,
): Uint8Array[] {
  const head = encode([kind, to, id, deadlineMs]);
  head[0] = 0x96; // meta and body follow
  return [head, meta?.size ? encode(meta) : NIL, body];
}

export function encodeBatch(count: number, parts: readonly Uint8Array[]): Buffer {
  const head = count < 16 ? Uint8Array.of(1, 0x90 | count) : Uint8Array.of(1, 0xdc, count >> 8, count);
  return Buffer.concat([head, ...parts]);
}

/** Returns the readable envelopes of a message. It never throws. */
export function decodeBatch(frame: Buffer, attachments: readonly Uint8Array[]): Incoming[] {
  const envelopes: Incoming[] = [];
  try {
    for (const bytes of frame[0] === 1 ? elements(frame.subarray(1)) : []) {
      try {
        envelopes.push(decodeEnvelope(bytes, attachments));
      } catch {
        // The rest of the batch is still good.
      }
    }
  } catch {
    return [];
  }
  return envelopes;
}

function decodeEnvelope(bytes: Buffer, frames: readonly Uint8Array[]): Incoming {
  const fields = elements(bytes);
  const [kind, to = "", id = 0, deadlineMs = 0, map] = fields.slice(0, 5).map((field) => decode(field));
  const isId = typeof id === "bigint" || Number.isInteger(id);
  if (typeof kind !== "number" || typeof to !== "string" || !isId) throw new Error("a field has the wrong type");
  const meta: MetaMap = map instanceof Map ? map : NO_META;
  const body = fields[5] ?? NIL;
  const attachments = ((meta.get(Meta.ATTACHMENTS) ?? []) as number[]).map((index) => frames[index] as Uint8Array);
  const size = attachments.reduce((sum, it) => sum + it.length, body.length);
  return { kind, to, id: id as Id, deadlineMs: Number(deadlineMs), meta, size, value: () => decode(body, attachments) };
}

/** Splits a MessagePack array into its encoded elements. */
function elements(bytes: Buffer): Buffer[] {
  const head = bytes.readUInt8(0);
  const width = head === 0xdc ? 2 : head === 0xdd ? 4 : 0;
  if (!width && head >> 4 !== 9) throw new Error("expected an array");
  const found: Buffer[] = [];
  let at = 1 + width;
  for (let left = width ? bytes.readUIntBE(1, width) : head & 15; left > 0; left--) {
    const end = skip(bytes, at);
    found.push(bytes.subarray(at, end));
    at = end;
  }
  return found;
}

// For the first octets 0xc0 to 0xdf: the width of a length field, and the octets that follow regardless of it.
const WIDTHS = [0, 0, 0, 0, 1, 2, 4, 1, 2, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2, 4, 2, 4, 2, 4];
const FIXED = [0, 0, 0, 0, 0, 0, 0, 1, 1, 1, 4, 8, 1, 2, 4, 8, 1, 2, 4, 8, 2, 3, 5, 9, 17, 0, 0, 0, 0, 0, 0, 0];

/** Returns the end of the value at `at`, without recursion and without believing a length. */
function skip(bytes: Buffer, start: number): number {
  let at = start;
  for (let left = 1; left > 0; left--) {
    const head = bytes.readUInt8(at++);
    if (head < 0x80 || head >= 0xe0) continue;
    if (head < 0x90) left += 2 * (head & 15);
    else if (head < 0xa0) left += head & 15;
    else if (head < 0xc0) at += head & 31;
    else {
      const width = WIDTHS[head - 0xc0] as number;
      const length = width && bytes.readUIntBE(at, width);
      at += width + (FIXED[head - 0xc0] as number);
      if (head < 0xdc) at += length;
      else left += head < 0xde ? length : 2 * length;
    }
  }
  if (at > bytes.length) throw new Error("the value is cut off");
  return at;
}
