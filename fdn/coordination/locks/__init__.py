"""Locks, semaphores, elections and barriers, and the leases under them.

All of them are wait queues of claims in the Raft state machine; see `fdn.consensus.claims`. A claim is one request to
acquire a primitive. An acquisition passes through these layers:

1. `Claimable` is the base of the objects that users see, such as `Lock`.
2. `ClaimService` runs the wait, for nodes and clients alike, and returns a `Hold`.
3. A `ClaimTicket` sends the operations of one claim to consensus, under a `HeldLease` that is kept renewed.
4. On the leader, `ClaimWaits` serves the long poll with which a waiter learns of its admission.
5. On the leader, `WaiterPresence` derives from those polls which waiters are disconnected, so that they are skipped.
"""

__all__ = ()
