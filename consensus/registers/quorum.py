"""Quorum sizes: N, R and W of Gifford, "Weighted Voting for Replicated Data" (SOSP 1979)."""

from dataclasses import dataclass

__all__ = ("Quorum",)


@dataclass(frozen=True, slots=True)
class Quorum:
    """The replicas of a register, and how many of them an operation waits for.

    Attributes:
        replicas: The N distinct replicas.
        r: Replicas that must report their value before a read or a write.
        w: Replicas that must hold a value before the operation completes.
    """

    replicas: tuple[str, ...]
    r: int
    w: int

    def __post_init__(self) -> None:
        count = len(self.replicas)
        if not count or len({*self.replicas}) < count:
            raise ValueError(f"replicas {', '.join(self.replicas) or '(none)'}: expected at least one, each once")
        for name, wanted in (("r", self.r), ("w", self.w)):
            if not 1 <= wanted <= count:
                raise ValueError(f"{name}={wanted} of {count} replicas: expected 1 to {count}")

    @property
    def is_strict(self) -> bool:
        """Whether every read quorum overlaps every write quorum, so that a read sees all completed writes."""
        return self.r + self.w > len(self.replicas)
