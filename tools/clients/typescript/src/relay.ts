// Keeps the sockets of a worker thread's client in a child process.
// zeromq.js aborts the whole process if a thread is terminated with a socket, and a terminated thread runs no hook.

import { type ChildProcess, fork } from "node:child_process";
import { once } from "node:events";
import type { OpenSocket, SocketEvents, SocketOptions } from "./socket.js";

export type Command =
  | [verb: "open", id: number, endpoint: string, options: SocketOptions]
  | [verb: "send", id: number, frames: Uint8Array[]]
  | [verb: "close", id: number, lingerMs: number];

export type Report = [event: keyof SocketEvents, id: number, value?: Buffer[] | string];

export class Relay {
  readonly #sockets = new Map<number, SocketEvents>();
  #child: ChildProcess | undefined;
  #lastId = 0;

  /** Resolves to undefined if no child process can run, as in a bundle. */
  static async start(): Promise<Relay | undefined> {
    const relay = new Relay();
    try {
      const child = relay.#fork();
      await Promise.race([once(child, "message"), once(child, "exit")]);
      return relay.#child ? relay : undefined;
    } catch {
      return undefined;
    }
  }

  readonly open: OpenSocket = (endpoint, options, events) => {
    const child = this.#child ?? this.#fork();
    const id = ++this.#lastId;
    // A write fails only if the child has ended or never started, which `#onExit` reports.
    const tell = (...command: Command) => new Promise<void>((resolve) => child.send?.(command, () => resolve()));
    this.#sockets.set(id, events);
    void tell("open", id, endpoint, options);
    return {
      send: (frames) => tell("send", id, frames),
      close: (lingerMs) => void tell("close", id, lingerMs),
    };
  };

  /** Ends the child, and waits for its exit, because no other thread can reap it. */
  async stop(): Promise<void> {
    const child = this.#child;
    if (child?.kill("SIGKILL")) await once(child, "exit");
  }

  #fork(): ChildProcess {
    const child = fork(require.resolve("./relay_child.js"), {
      execArgv: [],
      serialization: "advanced",
      stdio: ["ignore", "ignore", "inherit", "ipc"],
    });
    child.on("message", ([event, id, value]: Report) => {
      const events = this.#sockets.get(id);
      if (event === "onFreed") this.#sockets.delete(id);
      events?.[event](value as never);
    });
    child.on("error", (error) => this.#onExit(child, error.message));
    child.on("exit", (code, signal) => this.#onExit(child, signal ?? `status ${code}`));
    this.#child = child;
    return child;
  }

  #onExit(child: ChildProcess, reason: string): void {
    if (child !== this.#child) return;
    const lost = [...this.#sockets.values()];
    this.#sockets.clear();
    this.#child = undefined;
    for (const events of lost) {
      events.onError(`the child process with the sockets has ended: ${reason}`);
      events.onFreed();
    }
  }
}
