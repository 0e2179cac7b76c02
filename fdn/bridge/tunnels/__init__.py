"""Tunnels: they forward the bytes of TCP and ipc connections unchanged. Wire format: `docs/spec/0004-tunnels.md`.

The *calling end* listens for connections. The *serving end* offers a service, and dials its program for each
connection. A *leg* is the streaming call that carries a connection at present. A connection outlives its legs.
A revoked permission resets the open connections. If a bridge dies, what the programs send until the reset is lost.

- `tunnel_end` is the base of all ends, and `program_socket` owns one connection of a program.
- `calling_end` and `serving_end` open and resume connections, with the items of `messages`.
- `connection` numbers and keeps the bytes, and `remote_end` judges whether the other bridge lives.
- `affinity` keeps a client's sockets at one serving bridge.
- `direct_end` dials an external service, which `instances` finds.
- `exchange` tells a stopping bridge whether a request is unanswered.
"""

__all__ = ()
