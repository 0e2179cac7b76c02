"""The fencing tokens of locks, semaphores, elections, barriers and job queues: their issue and their validity.

Invariant: a holder's token exceeds the token of every earlier holder that it excludes. A store that checks tokens thus
refuses the writes of a holder that has lost its lease, as the `guards` of a transaction do.

| `Claim.token` | The claim |
|---|---|
| 0 | waits |
| positive | holds |
| negative | is in its lock delay: its session has ended, and it still blocks the waiters |
"""

from collections.abc import Sequence

from fdn.consensus.claims.operations import Claim, ClaimKind

__all__ = ("delayed_token", "is_valid_token", "issue_token")


def issue_token(claim: Claim, kind: ClaimKind, holders: Sequence[Claim], largest: int, index: int) -> int:
    """Return the token of a waiter that the command at log `index` admits. `largest` is the largest token so far."""
    if kind is ClaimKind.BARRIER:
        return index
    if claim.shared and holders:
        return abs(holders[0].token)  # readers share a token, because no conflicting holder came in between
    # The claim's number is too low if a higher token was issued while it waited, as when a `first` claim overtook
    # it. The current log index then serves, for every further claim that this command admits too.
    return claim.number if claim.number > largest else index


def is_valid_token(token: int, holders: Sequence[Claim]) -> bool:
    """Return whether a write may pass with this token."""
    return token > 0 and any(claim.token == token for claim in holders)


def delayed_token(token: int) -> int:
    """Return the token that keeps a holder in place during its lock delay, and passes no guard."""
    return -abs(token)
