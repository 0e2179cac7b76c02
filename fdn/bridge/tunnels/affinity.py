"""The state that the tunnels of one bridge share, so that a client's sockets stay together.

The names that a calling bridge calls, and that one serving bridge serves, are a *group*. That serving bridge is their
*home*, and gets all their connections. A lone name has no home, so its connections are spread.
"""

import os
from collections.abc import Sequence
from typing import TYPE_CHECKING

from fdn.bridge.options import BridgeOptions
from fdn.bridge.tunnels.messages import Greeting

if TYPE_CHECKING:
    from fdn.bridge.tunnels.remote_end import RemoteEnd

__all__ = ("Affinity",)


class Affinity:
    """The names of one bridge's tunnels, and their homes.

    Attributes:
        bridge: The bridge's id.
        direct_names: The names of the tunnels with `direct=true`.
        ends: The id of the serving end for each name that this bridge serves.
        refusing: The ids of the serving ends that take no new connection.
        homes: For each name of a group, a greeting of its home.
        servers: The remote ends of all calling ends.
    """

    def __init__(self, described: Sequence[BridgeOptions]) -> None:
        calling = [it for it in described if it.kind == "tunnel" and it.binds]
        self.bridge = os.urandom(8).hex()
        self.direct_names = {it.name for it in calling if it.direct}
        self.ends: dict[str, str] = {}
        self.refusing: set[str] = set()
        self.homes: dict[str, Greeting] = {}
        self.servers: set[RemoteEnd] = set()
        self._called = {it.name for it in calling if not it.direct}

    def group_at(self, server: Greeting) -> set[str]:
        """Return the group of a serving bridge, which is empty for a lone name."""
        names = self._called & server.ends.keys()
        return names if len(names) > 1 else set()

    def adopt(self, server: Greeting) -> None:
        """Make a serving bridge the home of those of its names that have none."""
        self.homes = dict.fromkeys(self.group_at(server), server) | self.homes

    def latest(self, home: Greeting) -> Greeting | None:
        """Return the newest greeting of a bridge, or None if no connection to it is open."""
        servers = self._servers_at(home)
        return max(servers, key=lambda it: it.heard_at).greeting if servers else None

    def move(self, former: Greeting, server: Greeting) -> bool:
        """Move a group to another bridge, and end its connections at the former one. ZeroMQ dials them again.

        Return False, without effect, if the new bridge cannot take all of those connections.
        """
        names = {name for name, home in self.homes.items() if home.bridge == former.bridge}
        left = [it for it in self._servers_at(former) if it.name in names]
        if any(it.name not in server.ends or it.name in server.refused for it in left):
            return False
        self.homes = {name: home for name, home in self.homes.items() if name not in names}
        self.adopt(server)
        for each in left:
            if not each.greeting.is_stopping:  # a stopping bridge ends its connections without a loss
                each.end_all("the client's other sockets have moved to another bridge")
        return True

    def _servers_at(self, home: Greeting) -> "list[RemoteEnd]":
        return [it for it in self.servers if it.greeting.bridge == home.bridge and it.connections]
