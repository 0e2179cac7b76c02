"""Batch admission at a seed: sends the joiners all members' records, and announces the joiners to the members.

In a join storm, a seed's SWIM core collects joiners, and admits them together. One snapshot and one announcement per
batch replace a broadcast per joiner. See `docs/explanation/failures.md`.

The control plane takes each batch through these steps:

1. `hold` keeps each waiting joiner's record out of anti-entropy.
2. `preview` may send the held records to waiting joiners, when SWIM calls for that.
3. `release` hands the held records to anti-entropy, once SWIM has admitted the batch.
4. `on_admitted` sends the joiners all records but those of the first preview, and announces the batch.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Final

from fdn.runtime.membership.member_claims import is_live
from fdn.topologies import records, swim
from fdn.topologies.anti_entropy import Entries, Message
from fdn.topologies.identity import NodeId
from fdn.topologies.swim.messages import Gossip

__all__ = ("RECORDS", "SWIM", "BatchAdmission")

SWIM: Final = "fdn.swim"
RECORDS: Final = "fdn.records"
_RECORD_BYTES_MAX: Final = records.RecordsSettings().record_bytes_max
# up to this many members are notified directly: their tree may not exist yet if the batch has ended a full mesh
_DIRECT_MAX: Final = 32
_RECENT_S: Final = 15.0  # for this long, a new member may still lack the neighbours that forward broadcasts
_BODY_BYTES_MAX: Final = 48 * 1024  # fits into a broadcast


class BatchAdmission:
    """The seed's side of a batch of joiners. Each message is encoded once, whatever the number of its receivers.

    Args:
        claims: The control plane's live table of the other members.
        held: The anti-entropy core that holds all members' records.
        send: Sends a protocol's message to one member.
        broadcast: Sends a protocol's message along the tree; returns False in a full mesh, which has none.
    """

    def __init__(
        self,
        claims: Mapping[NodeId, swim.MemberClaim],
        held: records.Records,
        send: Callable[[NodeId, str, bytes], None],
        broadcast: Callable[[str, bytes], bool],
    ) -> None:
        self._claims = claims
        self._records = held
        self._send = send
        self._broadcast = broadcast
        self._waiting: dict[NodeId, Entries] = {}
        self._previewed: set[bytes] = set()  # the keys of the records that `preview` has sent to the waiting batch
        self._recent: dict[NodeId, float] = {}  # when each joiner was admitted

    def hold(self, joiner: NodeId, message: Message, waiting: Collection[NodeId]) -> None:
        """Keep a waiting joiner's own record for `release`, and ignore the rest of its anti-entropy message.

        The joiner gets all other records when its batch is admitted.
        """
        # Drop the records of joiners that have stopped waiting, once they are the majority.
        if len(self._waiting) > 2 * len(waiting):
            self._waiting = {node: held for node, held in self._waiting.items() if node in waiting}
        for entry in message.entries if isinstance(message, Entries) else ():
            if entry.key == joiner.encode() and len(entry.value) <= _RECORD_BYTES_MAX:
                self._waiting[joiner] = Entries((entry,))

    def release(self, joiners: Sequence[NodeId]) -> list[records.RecordReceived]:
        """Remove and return the records of these joiners."""
        return [records.RecordReceived(node, self._waiting.pop(node)) for node in joiners if node in self._waiting]

    def is_recent(self, node: NodeId, now: float) -> bool:
        """Whether this member has just joined in one of this node's batches."""
        return node in self._recent and now - self._recent[node] < _RECENT_S

    def preview(self, joiners: Sequence[NodeId], readers: Sequence[NodeId]) -> None:
        """Send the records of a waiting batch (`joiners`) to some of its nodes (`readers`), ahead of the admission."""
        entries = [self._waiting[node].entries[0] for node in joiners if node in self._waiting]
        # the first preview is the smallest, so all readers have it
        self._previewed = self._previewed or {entry.key for entry in entries}
        self._send_records(readers, records.pack_records(entries, _BODY_BYTES_MAX))

    def _send_records(self, joiners: Sequence[NodeId], messages: Sequence[Message]) -> None:
        for body in map(records.encode, messages):
            for joiner in joiners:
                self._send(joiner, RECORDS, body)

    def on_admitted(self, joiners: Sequence[NodeId], now: float) -> None:
        """Send the joiners a snapshot of the records, and announce the joiners to the earlier members.

        Records go before claims, so that a receiver knows what a member serves when it learns of the member.
        """
        sent, self._previewed = self._previewed, set()
        self._send_records(joiners, self._records.snapshot(None, _BODY_BYTES_MAX, but=sent))
        announcements = [
            (RECORDS, records.encode(message)) for message in self._records.snapshot(joiners, _BODY_BYTES_MAX)
        ]
        announcements += [(SWIM, body) for body in _encode_claims([self._claims[joiner] for joiner in joiners])]
        self._recent = {node: at for node, at in self._recent.items() if now - at < _RECENT_S}
        earlier = {node for node, claim in self._claims.items() if is_live(claim)} - set(joiners)
        for protocol, body in announcements:
            is_many = len(earlier - self._recent.keys()) > _DIRECT_MAX
            # `_broadcast` sends, and returns whether a tree exists. With a tree, only recent members also get it
            # directly.
            has_tree = is_many and self._broadcast(protocol, body)
            for node in sorted(earlier & self._recent.keys() if has_tree else earlier):
                self._send(node, protocol, body)
        self._recent |= dict.fromkeys(joiners, now)


def _encode_claims(claims: Sequence[swim.MemberClaim]) -> Iterator[bytes]:
    """Encode claims as SWIM gossip, split into messages that fit into a broadcast."""
    body = swim.encode(Gossip(tuple(claims), is_told=True))
    if len(body) <= _BODY_BYTES_MAX or len(claims) == 1:
        yield body
    else:
        yield from _encode_claims(claims[: len(claims) // 2])
        yield from _encode_claims(claims[len(claims) // 2 :])
