// Batches and envelopes: sections 4 and 8 of the specification. A body is read only by its receiver.

import type { Reader } from "./reader.js";
import { decode, readerOf, write } from "./values.js";
import { Writer } from "./writer.js";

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
const HEAD_BYTES = 64; // a guess at an envelope without its body
const NO_META: MetaMap = new Map();
const WITH_CREDIT: ReadonlySet<number> = new Set([Kind.CALL, Kind.ITEM, Kind.END, Kind.CAST, Kind.EVENT]);

let lastId = Math.floor(Math.random() * 2 ** 30);

/** Returns an id that no call, subscription or service of this process has. */
export const newId = (): number => ++lastId;

export const isPost = ({ kind }: Outgoing): boolean => kind === Kind.CAST || kind === Kind.EVENT;

export const needsCredit = (kind: number): boolean => WITH_CREDIT.has(kind);

/** Returns the frame of envelopes, each with the milliseconds until its deadline, or 0. */
export function encodeBatch(envelopes: readonly [envelope: Outgoing, deadlineMs: number][]): Buffer {
  const writer = new Writer(envelopes.reduce((sum, [{ body = NIL }]) => sum + HEAD_BYTES + body.length, 0));
  writer.octet(1);
  writer.arrayHeader(envelopes.length);
  for (const [{ kind, to = "", id = 0, meta, body = NIL }, deadlineMs] of envelopes) {
    writer.arrayHeader(6);
    writer.number(kind);
    write(writer, to);
    write(writer, id);
    writer.number(deadlineMs);
    write(writer, meta?.size ? meta : null);
    writer.raw(body);
  }
  return writer.written;
}

/** Returns the readable envelopes of a message. It never throws. */
export function decodeBatch(frame: Buffer, attachments: readonly Uint8Array[]): Incoming[] {
  const envelopes: Incoming[] = [];
  const reader = readerOf(frame);
  try {
    for (let left = frame[reader.at++] === 1 ? reader.arrayHeader() : 0; left > 0; left--) {
      const end = skip(frame, reader.at);
      try {
        envelopes.push(readEnvelope(reader, frame, attachments));
      } catch {
        // The rest of the batch is still good.
      }
      reader.at = end;
    }
  } catch {
    return [];
  }
  return envelopes;
}

function readEnvelope(reader: Reader, frame: Buffer, frames: readonly Uint8Array[]): Incoming {
  const fields = reader.arrayHeader();
  const kind = fields > 0 ? reader.value() : undefined;
  const to = fields > 1 ? reader.value() : "";
  const id = fields > 2 ? reader.value() : 0;
  const deadlineMs = fields > 3 ? Number(reader.value()) : 0;
  const map = fields > 4 ? reader.value() : undefined;
  const isId = typeof id === "bigint" || Number.isInteger(id);
  if (typeof kind !== "number" || typeof to !== "string" || !isId) throw new Error("a field has the wrong type");
  const meta: MetaMap = map instanceof Map ? map : NO_META;
  const body = fields > 5 ? frame.subarray(reader.at, skip(frame, reader.at)) : NIL;
  const attachments = ((meta.get(Meta.ATTACHMENTS) ?? []) as number[]).map((index) => frames[index] as Uint8Array);
  const size = attachments.reduce((sum, it) => sum + it.length, body.length);
  return { kind, to, id: id as Id, deadlineMs, meta, size, value: () => decode(body, attachments) };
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
