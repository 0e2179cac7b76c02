// CURVE keys: section 5.2 of the specification.

import { readFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { FdnError } from "./errors.js";

/** A client's keys, each as 64 hexadecimal digits. */
export interface Keys {
  /** The name under which the key was issued. */
  name: string;
  public: string;
  secret: string;
  /** The public keys of the nodes. */
  nodes: readonly string[];
}

/** The options of a ZeroMQ socket. */
export interface Curve {
  curvePublicKey: string;
  curveSecretKey: string;
  curveServerKey: string;
}

const Z85 = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#";

/** Reads a file from `fdn keys issue`, and the file `authorized` beside it. */
export function readKeys(path: string): Keys {
  const [, name, publicKey, secret] = linesOf(path).find(([role]) => role === "client") ?? [];
  if (!name || !publicKey || !secret) {
    throw new FdnError("config", `${path} holds no client's key`, {
      hint: "make one with `fdn keys issue NAME --client`",
    });
  }
  const nodes = linesOf(join(dirname(path), "authorized"))
    .filter(([role, , , , until]) => role === "node" && (!until || Date.parse(until) > Date.now()))
    .map(([, , key]) => key ?? "");
  return { name, public: publicKey, secret, nodes };
}

/** Returns the socket options for each key that a node may have. */
export function curvesOf(keys: Keys): Curve[] {
  if (!keys.nodes.length) throw new FdnError("config", "the keys name no node", { hint: "add the nodes' public keys" });
  const own = { curvePublicKey: z85(keys.public), curveSecretKey: z85(keys.secret) };
  return keys.nodes.map((key) => ({ ...own, curveServerKey: z85(key) }));
}

function linesOf(path: string): string[][] {
  try {
    return readFileSync(path, "utf8")
      .split("\n")
      .map((line) => line.replace(/#.*/, "").trim().split(/\s+/));
  } catch (cause) {
    throw new FdnError("config", `${path} cannot be read: ${(cause as Error).message}`, { cause });
  }
}

function z85(hex: string): string {
  if (!/^[0-9a-f]{64}$/i.test(hex)) throw new FdnError("config", "a key is not 64 hexadecimal digits");
  const digitsOf = (word: string) => [4, 3, 2, 1, 0].map((at) => Z85[Math.floor(Number(`0x${word}`) / 85 ** at) % 85]);
  return hex.replace(/.{8}/g, (word) => digitsOf(word).join(""));
}
