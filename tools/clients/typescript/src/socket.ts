// A DEALER of zeromq.js in this thread.

import type { Dealer, SocketOptions as Options } from "zeromq";
import { isExiting } from "./drops.js";

export type SocketOptions = Options<Dealer>;

export interface SocketEvents {
  /** The socket reads no further message until a returned promise has resolved. */
  onFrames(frames: Buffer[]): Promise<void> | undefined;
  onDenied(): void;
  onDisconnect(): void;
  onError(message: string): void;
  /** The socket is closed, and has sent or dropped its last message. */
  onFreed(): void;
}

export interface Socket {
  send(frames: Uint8Array[]): Promise<void>;
  close(lingerMs: number): void;
}

/** Connects a socket. No event comes before the return. */
export type OpenSocket = (endpoint: string, options: SocketOptions, events: SocketEvents) => Socket;

export const openSocket: OpenSocket = (endpoint, options, events) => {
  const zeromq: typeof import("zeromq") = require("zeromq"); // late, so that a thread with a relay never loads it
  const socket = new zeromq.Dealer(options);
  const observer = socket.events;
  observer.on("end", events.onFreed);
  observer.on("handshake:error:auth", events.onDenied);
  for (const type of ["disconnect", "close", "handshake:error:protocol", "handshake:error:other"] as const) {
    observer.on(type, events.onDisconnect);
  }
  const read = async (): Promise<void> => {
    socket.connect(endpoint);
    for await (const frames of socket) {
      const room = events.onFrames(frames);
      if (room) await room;
    }
  };
  read().catch((error) => events.onError(error.message));
  return {
    send: async (frames) => socket.send(frames),
    close(lingerMs) {
      if (!socket.closed) socket.linger = lingerMs;
      socket.close();
      if (isExiting) observer.close(); // an open observer of an exiting worker thread would abort the process
    },
  };
};
