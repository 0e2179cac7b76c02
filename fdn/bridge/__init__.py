"""`fdn bridge`: links programs with plain ZeroMQ sockets to a cluster. This package is not public API.

A *program* is an external ZeroMQ application. For each kind of program socket, the bridge opens the matching *typed
socket*, such as a ROUTER for a REQ, and converts its messages. A *tunnel* passes bytes unchanged.

Each socket has an `fdn.Client` of its own, which receives plain forms. The client provides failover, credit,
leases and keys, and a flooded or blocked socket delays no other socket's connection.

- `fdn.bridge.bridge_lifecycle` starts and stops all sockets.
- `fdn.bridge.options` parses the line that describes a socket, and `fdn.bridge.curve` reads its key files.
- `fdn.bridge.bodies` converts frames to payloads, topics to subjects, and back.
- `fdn.bridge.bridge_end` is the base of typed sockets and tunnels: counters, tasks and waits.
- `fdn.bridge.tunnels` passes connections byte for byte.
- `fdn.bridge.sockets` runs one typed socket, with `fdn.bridge.connections` and `fdn.bridge.large_messages`.
- `fdn.bridge.relay` keeps a closing program's last bytes from libzmq's discards, with `fdn.bridge.listeners`.
- `fdn.bridge.goodbyes` waits at a stop until the programs have the bridge's last bytes.
- `fdn.bridge.callers` serves REQ and DEALER programs, and `fdn.bridge.state_requests` their `fdn.*` requests.
- `fdn.bridge.repliers` serves REP and ROUTER programs, with `fdn.bridge.replier_shedding` and
  `fdn.bridge.request_connections`.
- `fdn.bridge.one_way` serves PUB and PUSH programs, with the back-pressure of `fdn.bridge.receivers`.
- `fdn.bridge.subs` serves SUB programs, and `fdn.bridge.pulls` PULL programs.
"""

__all__ = ()
