"""`fdn bridge`: links programs with plain ZeroMQ sockets to a cluster. This package is not public API.

Each socket has an `fdn.Client` of its own, and uses only its public methods. So failover, credit, leases and keys are
the client's, and a flooded or blocked socket delays no other socket's connection.

    options              reads the line that describes a socket
    curve                reads a socket's key files
    bodies               converts frames to payloads, topics to subjects, and back
    ends                 the counters, tasks and waits of a typed socket or tunnel
    tunnel               passes connections byte for byte
    sockets              one typed socket on the event loop, with its `connections` and `large_messages`
    callers              REQ and DEALER, with the requests of `state`
    repliers             REP and ROUTER, with `shedding` and `request_connections`
    one_way              PUB and PUSH, which waits for its `receivers`
    subs, pulls          SUB and PULL, with `durable_pulls` and their `handover`
    running              starts and stops all sockets
"""

__all__ = ()
