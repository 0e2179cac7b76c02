"""The defaults that `environment = "dev"`, `"test"` or `"prod"` supplies for settings that are not set.

`environment` is not a setting itself. Its values override the built-in defaults, and every other source overrides them.
`fdn config explain KEY` names the environment when it has supplied the value.
"""

from collections.abc import Mapping
from typing import Final

__all__ = ("ENVIRONMENTS",)

ENVIRONMENTS: Final[Mapping[str, Mapping[str, object]]] = {
    # Nodes on this machine find each other in any start order. Their announcements do not reach other machines.
    "dev": {
        "bind": "tcp://127.0.0.1:7400+",
        "discovery.sources": ("gossip://?interface=127.0.0.1",),
    },
    # The nodes of concurrent tests do not find each other, and stop quickly.
    "test": {
        "bind": "tcp://127.0.0.1:0",
        "drain_timeout_s": 1.0,
        "log.level": "warning",
        "stop_timeout_s": 2.0,
    },
    # Machines may start in any order, a node finishes its work before it leaves, and programs parse the logs.
    "prod": {
        "drain_timeout_s": 30.0,
        "join_timeout_s": 120.0,
        "log.format": "json",
        "preset": "lan",
    },
}
