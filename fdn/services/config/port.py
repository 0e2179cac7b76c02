"""The interface through which the configuration's logic uses its node.

`ConfigPart` implements it for a real node, and the simulator has a second implementation.
"""

import random
from collections.abc import Callable, Collection, Mapping
from typing import Any, Protocol

from fdn.services.config.canary_analysis import Samples

__all__ = ("ConfigPort",)


class ConfigPort(Protocol):
    """A node's clocks, members, key-value store and disk.

    Attributes:
        boot: Identifies this incarnation of the node, and changes with each start.
    """

    boot: str
    rng: random.Random

    def now(self) -> float:
        """Return monotonic seconds."""

    def wall(self) -> float:
        """Return seconds since 1970."""

    async def wait_until(self, condition: Callable[[], object], timeout_s: float | None) -> None:
        """Wait until `condition` is true, or the timeout has passed.

        The condition is tested again after each `gossip`, each `wake`, and each change of members.
        """

    def wake(self) -> None:
        """Test the conditions of `wait_until` again."""

    async def sleep(self, seconds: float) -> None:
        """Sleep on the node's clock."""

    def has_store(self) -> bool:
        """Return whether the cluster has bootstrapped consensus, so that the key-value store exists."""

    async def kv(self, request: str, payload: dict[str, Any]) -> Any:
        """Send `fdn.kv.get`, `fdn.kv.txn` or `fdn.kv.watch`, without masking."""

    async def request_members(
        self, request: Any, members: Collection[str] | None, timeout_s: float
    ) -> tuple[Mapping[str, Any], Mapping[str, str]]:
        """Send a `ConfigMemberRequest` to the named members, or with None to all.

        Returns:
            The replies, and the reason for each missing reply, both by member name.
        """

    def gossip(self, record: bytes) -> None:
        """Publish this node's gossip record."""

    def peers(self) -> Mapping[str, bytes]:
        """Return the record of each other living member by name; it is empty if the member has none."""

    def trusts(self, member: str) -> bool:
        """Return whether a member may change the configuration."""

    def is_controller(self) -> bool:
        """Return whether this node should judge trials and merge edits.

        Two nodes may briefly both do so. That is safe, because each write of the head is a compare-and-set.
        """

    async def save(self) -> str:
        """Write the tree to the disk. Return an error text, or an empty string."""

    def samples(self) -> Samples:
        """Return the errors and latencies of this node's calls since its start."""

    def running(self) -> dict[str, list[float]]:
        """Return the age in seconds of each unfinished task, step, alarm and timer, under the names of `samples`."""

    def blocked_s(self) -> float:
        """Return the lag of the user's event loop."""

    def journal(self, subject: str, text: str, **details: Any) -> None:
        """Write a journal entry."""
