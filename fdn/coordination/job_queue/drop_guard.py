"""Returns an item to its job queue when the program drops it without a release."""

from fdn.coordination.locks.claim_ticket import ClaimTicket

__all__ = ("DropGuard",)


class DropGuard:
    """The finalizer of an item. Only the item's `Hold` refers to it, so Python frees both together."""

    def __init__(self, ticket: ClaimTicket) -> None:
        self._ticket = ticket

    def __del__(self) -> None:
        if not self._ticket.is_released:
            self._ticket.release_from_finalizer()
