"""Everything that the configuration's logic needs from its node. The simulator provides a second implementation."""

import random
from collections.abc import Callable, Collection, Mapping
from typing import Any, Protocol

from fdn.services.config.comparison import Samples

__all__ = ("ConfigPort",)


class ConfigPort(Protocol):
    """Clocks, members, store and disk.

    Attributes:
        boot: Identifies this start of this node.
    """

    boot: str
    rng: random.Random

    def now(self) -> float:
        """Return monotonic seconds."""

    def wall(self) -> float:
        """Return seconds since 1970."""

    async def until(self, condition: Callable[[], object], timeout_s: float | None) -> None:
        """Wait for a condition or the timeout. Each `gossip` and each change of members tests the condition."""

    def wake(self) -> None:
        """Test the conditions of `until` again."""

    async def sleep(self, seconds: float) -> None:
        """Wait."""

    def has_store(self) -> bool:
        """Return whether the cluster has begun consensus."""

    async def kv(self, request: str, payload: dict[str, Any]) -> Any:
        """Send `fdn.kv.get`, `fdn.kv.txn` or `fdn.kv.watch`, without masking."""

    async def ask(
        self, question: Any, members: Collection[str] | None, timeout_s: float
    ) -> tuple[Mapping[str, Any], Mapping[str, str]]:
        """Send a `MemberQuestion`. Returns the answers, and the reason of each missing member, by name."""

    def gossip(self, record: bytes) -> None:
        """Publish this node's record."""

    def peers(self) -> Mapping[str, bytes]:
        """Return the record of each other living member by name; it is empty if the member has none."""

    def trusts(self, member: str) -> bool:
        """Return whether a member may change the configuration."""

    def decides(self) -> bool:
        """Return whether this node should judge trials. Two judges are safe, because each write is conditional."""

    async def save(self) -> str:
        """Write the tree to the disk. Returns the problem, or an empty string."""

    def samples(self) -> Samples:
        """Return this node's calls since its start."""

    def blocked_s(self) -> float:
        """Return the lag of the user's event loop."""

    def journal(self, subject: str, text: str, **details: Any) -> None:
        """Write a journal entry."""
