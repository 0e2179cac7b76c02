"""Replicates the authorised set through consensus: it is one value in the key-value store, which every node watches.

Each node also keeps a copy on disk beside its key, because it must know the accepted keys before it can contact any
peer. The copy carries the set's revision, which never decreases. A node that is cut off from the majority uses its own
copy.

A node's set in force can differ from the stored one: an operator has edited the node's file, or the store has lost
revisions with its data. So a push first reads the set of each member, and takes a revision above all of theirs. It
is refused if it would undo a revocation that is in force on one of them.

The watch starts only once the Raft group exists for another reason, so that the use of keys does not bootstrap it.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import BadRequest, Conflict, Error
from fdn.keys.authorized import Authorized, Line, differences
from fdn.keys.keyring import Keyring
from fdn.keys.revoked_keys import describe_undone, keeping, revocations_by_member, revocations_in, undoing_error
from fdn.scopes.background import cancel, start_task
from fdn.transports.offload import offload
from fdn.values.text import first_names
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.coordination.key_value.metadata_store import MetadataStore, StoredEntry
    from fdn.runtime.membership.view import Member

__all__ = ("FOR_CHANGE", "KEY", "OF_CLUSTER", "AuthorizedSetReplicator", "changes_authorized_set")

_log = logging.getLogger(__name__)
KEY: Final = "fdn/authorized"
# The payloads of `fdn.keys.get` that select the cluster's set instead of the node's.
OF_CLUSTER: Final = "cluster"
FOR_CHANGE: Final = "change"
# A write to any key with this prefix counts as a change of the authorised set.
_RESERVED: Final = "fdn/"
_POLL_S: Final = 1.0  # the interval between two checks whether the Raft group exists
_FETCH_TIMEOUT_S: Final = 1.0  # for a member's reply with its set, and for a joining node's read of the stored set
# A push does not pass a member's revision above this one, because `authorized` holds a revision of 18 digits at most.
_PASSED_REVISION_MAX: Final = 10**17
_CATCH_UP_MEMBERS: Final = 3  # the members with which a joining node compares its revision
_NAMES_SHOWN: Final = 5


def changes_authorized_set(request: str, payload: Any) -> bool:
    """Return whether a request changes the authorised set (the accepted keys and their rules). Only nodes may."""
    if request == "fdn.keys.put":
        return True
    if request != "fdn.kv.txn" or not isinstance(payload, Mapping):
        return False
    branches = [payload.get(branch) for branch in ("then", "otherwise")]
    operations = [each for branch in branches if isinstance(branch, list) for each in branch]
    return any(
        _touches_reserved_key(each) for each in operations if isinstance(each, Mapping) and each.get("op") != "get"
    )


def _touches_reserved_key(operation: Mapping[str, Any]) -> bool:
    key = str(operation.get("key", ""))
    return key.startswith(_RESERVED) or (bool(operation.get("prefix")) and _RESERVED.startswith(key))


class AuthorizedSetReplicator:
    """Watches and replaces the replicated authorised set. It runs on the control plane's loop.

    Args:
        keyring: Adopts each agreed set.
        is_bootstrapped: Returns whether the Raft group has been bootstrapped.
        members: Returns the members, by node id.
        on_changed: Called when a different set comes into force.
        send: Sends a system request to a member, given its id, the request, the payload and a timeout. Without it, no
            member's set is read.
        require_disk: Raises unless a member has a disk.
    """

    def __init__(
        self,
        keyring: Keyring,
        store: "MetadataStore",
        is_bootstrapped: Callable[[], bool],
        members: Callable[[], Mapping[str, "Member"]],
        loop: asyncio.AbstractEventLoop,
        on_changed: Callable[[], None],
        send: Callable[[str, str, Any, float], Awaitable[Any]] | None = None,
        require_disk: Callable[[], None] = lambda: None,
    ) -> None:
        self._keyring = keyring
        self._store = store
        self._is_bootstrapped = is_bootstrapped
        self._members = members
        self._loop = loop
        self._on_changed = on_changed
        self._send = send
        self._require_disk = require_disk
        self._at_start = keyring.authorized
        self._ignored: Authorized | None = None  # the stored set, while this node has another with a higher revision
        self._watch_task: asyncio.Task[None] | None = None
        self._timer = loop.call_later(_POLL_S, self._watch_once_bootstrapped)

    async def get(self, payload: Any = None) -> str:
        """Return the set that is in force on this node, as text.

        With `OF_CLUSTER`, return the newer of that set and the stored one, with the revocations of all members.
        `FOR_CHANGE` does the same, and checks that a change may build on the result.

        Raises:
            Conflict: For a change: no set is stored, and the members' copies differ.
        """
        if payload not in (OF_CLUSTER, FOR_CHANGE):
            return str(self._own_set())
        stored = None
        if self._is_bootstrapped():
            with contextlib.suppress(Error):  # without a majority, the members' copies are all there is
                stored = await self._read_stored(_FETCH_TIMEOUT_S)
        in_force = await self._sets_in_force(self._members())
        revocations = self._revocations(stored, in_force)
        own = self._own_set()
        newest = stored if stored is not None and stored.revision > own.revision else own
        kept = keeping(newest, revocations)
        if payload == FOR_CHANGE and stored is None:
            _check_same(kept, {name: keeping(it, revocations) for name, it in in_force.items()})
        # A push of the result must show that its author has seen each revocation, also to take one back.
        return str(Authorized(kept.entries, kept.revision, kept.rules.all, (*kept.unpushed, *revocations)))

    async def put(self, text: Any, *, may_undo: bool = False) -> int:
        """Replace the cluster's set by compare-and-swap, and return the new revision.

        Args:
            text: The new set in the format of the file `authorized`, with the revision on which it is based.
            may_undo: Whether the set may undo the members' unpushed revocations.

        Raises:
            BadRequest: The text is invalid, or the set would lock out this node or a majority of the voters.
            ConfigError: Neither a member's disk nor this node's key folder can hold the set.
            Conflict: The set is based on an older revision than the one in force, or would undo a revocation.
            NoQuorum: The cluster cannot agree now.
        """
        wanted = _parse_pushed(text)
        self._check_no_lockout(wanted)
        in_force = await self._sets_in_force(self._members())
        highest = max(
            [wanted.revision, *(it.revision for it in in_force.values() if it.revision <= _PASSED_REVISION_MAX)]
        )
        entry = await self._store.read(KEY)
        if not self._keyring.can_persist:
            self._require_disk()
        stored = None if entry.value is None else Authorized.parse(entry.value.decode())
        newest = max(stored.revision if stored else 0, self._keyring.authorized.revision)
        if not may_undo and (undone := describe_undone(wanted, self._revocations(stored, in_force))):
            raise undoing_error(undone)
        agreed = Authorized(wanted.entries, max(newest, highest) + 1, wanted.rules.all)
        # `replace` returns 0 if the entry has changed since it was read.
        if wanted.revision < newest or not await self._store.replace([entry], {KEY: str(agreed).encode()}):
            raise Conflict(
                f"this set was made from revision {wanted.revision}, and there is a newer one",
                hint="fetch it with `fdn keys pull`, and make your change again",
            )
        await self._adopt(agreed)
        return agreed.revision

    async def undone(self, text: Any) -> list[str]:
        """Describe the revocations that a push of this set would undo: those that are in force, but were not pushed.

        Raises:
            BadRequest: The text is invalid.
            NoQuorum: The stored set cannot be read now.
        """
        wanted = _parse_pushed(text)
        stored = await self._read_stored()
        return describe_undone(wanted, self._revocations(stored, await self._sets_in_force(self._members())))

    async def catch_up(self) -> None:
        """Adopt the stored set if a member has a higher revision. Without a majority, leave that to the watch."""
        others = sorted(self.others_alive(), key=lambda it: it.is_stateless)
        # The members reply without a majority, so an up-to-date node does not wait for an election.
        in_force = await self._sets_in_force(it.node for it in others[:_CATCH_UP_MEMBERS])
        is_behind = any(it.revision > self._keyring.authorized.revision for it in in_force.values())
        if others and (is_behind or not self._may_fetch()) and self._is_bootstrapped():
            with contextlib.suppress(Error):
                if stored := await self._read_stored(_FETCH_TIMEOUT_S):
                    await self._adopt(stored)

    def others_alive(self) -> list["Member"]:
        return [it for it in self._members().values() if it.status == "alive" and not it.me]

    def problems(self) -> Iterator[Problem]:
        """Yield a problem if this node ignores the stored set, because its own set has a higher revision."""
        name, own = self._keyring.name, self._keyring.authorized
        if self._ignored is not None and self._ignored.lines != own.lines:
            yield Problem(
                kind="keys_ignored",
                subject=name,
                level="critical",
                sentence=f"{name} ignores the pushed keys and rules, and so every revocation among them",
                reason=f"it has revision {own.revision}, and the cluster has {self._ignored.revision}; "
                "run `fdn keys push` while this node runs",
                look="fdn doctor --all",
                node=name,
            )

    def _own_set(self) -> Authorized:
        """Return the set in force. It also lists the revocations that an operator has made by hand since the start."""
        own = self._keyring.authorized
        if own.revision != self._at_start.revision:
            return own
        return Authorized(
            own.entries, own.revision, own.rules.all, (*own.unpushed, *revocations_in(own, self._at_start))
        )

    def _revocations(self, stored: Authorized | None, in_force: Mapping[str, Authorized]) -> dict[Line, list[str]]:
        revision = (stored or self._keyring.authorized).revision  # a member with a lower revision only lags behind
        return revocations_by_member({name: it for name, it in in_force.items() if it.revision >= revision}, stored)

    def _may_fetch(self) -> bool:
        """Return whether the rules let this node read a member's set. A member logs and audits a refusal."""
        rule = self._keyring.authorized.deciding_rule(self._keyring.name, "admin", "keys.get")
        return rule is not None and rule.effect == "allow"

    async def _read_stored(self, timeout_s: float | None = None) -> Authorized | None:
        """Return the set in the store, or None if there is no valid one."""
        entry = await self._store.read(KEY, timeout_s)
        with contextlib.suppress(ValueError):
            return None if entry.value is None else Authorized.parse(entry.value.decode())
        return None

    async def _sets_in_force(self, nodes: Iterable[str]) -> dict[str, Authorized]:
        """Return, by name, the set in force on this node and on each of these members that is alive and replies."""
        members, found = self._members(), {self._keyring.name: self._own_set()}
        parsed: dict[str, Authorized] = {}  # by text, because most members have the same set

        async def fetch(node: str, name: str) -> None:
            if self._send is not None and self._may_fetch():
                with contextlib.suppress(Error, ValueError):
                    text = str(await self._send(node, "fdn.keys.get", None, _FETCH_TIMEOUT_S))
                    found[name] = parsed[text] = parsed.get(text) or Authorized.parse(text)

        others = (members[node] for node in nodes)
        await asyncio.gather(*(fetch(it.node, it.name) for it in others if it.status == "alive" and not it.me))
        return found

    def _check_no_lockout(self, wanted: Authorized) -> None:
        """Refuse a set that would lock out this node, or leave no living majority of the voters."""
        hint = "authorise the new keys first, and revoke the old keys once they are unused"
        if wanted.owner(self._keyring.public) is None:
            raise BadRequest("this set would exclude this node", hint=f"push through another node, or {hint}")
        members = self._members()
        alive = {node: it for node, it in members.items() if it.status == "alive"}
        # Without a leader, every member that keeps state counts as a voter.
        leaders = [it.raft_status for it in alive.values() if it.raft_status and it.raft_status.role == "leader"]
        future_voters = [node for node, it in alive.items() if not it.is_stateless]
        voters = max(leaders, key=lambda it: it.term).voters if leaders else future_voters
        # The number of living voters that would still have a valid node key.
        left = sum(
            any(map(self._keyring.is_member, wanted.entries_of(alive[node].name))) for node in voters if node in alive
        )
        if voters and 2 * left <= len(voters):
            raise BadRequest(f"this set would exclude too many voters: {left} of {len(voters)} would remain", hint=hint)

    def close(self) -> None:
        """Stop watching."""
        self._timer.cancel()
        cancel(self._watch_task)

    def _watch_once_bootstrapped(self) -> None:
        """Start the watch if the Raft group exists, and otherwise check again later."""
        if self._is_bootstrapped():
            self._watch_task = start_task(self._store.follow(KEY, self._on_entry), self._loop)
        else:
            self._timer = self._loop.call_later(_POLL_S, self._watch_once_bootstrapped)

    async def _on_entry(self, entry: "StoredEntry") -> None:
        with contextlib.suppress(ValueError):  # a member has written a value that is not a valid set
            if entry.value is not None:
                stored = Authorized.parse(entry.value.decode())
                await self._adopt(stored)
                await self._check_not_ahead(stored)

    async def _check_not_ahead(self, stored: Authorized) -> None:
        """Record whether the store has a lower revision than this node, and log the problem."""
        self._ignored = None
        revision = self._keyring.authorized.revision
        # A watch can deliver an entry late, so a fresh read decides.
        if stored.revision < revision and (fresh := await self._read_stored()) and fresh.revision < revision:
            self._ignored = fresh
        for problem in self.problems():
            _log.error("%s: %s", problem.sentence, problem.reason)

    async def _adopt(self, agreed: Authorized) -> None:
        if self._keyring.adopt_agreed(agreed):
            self._on_changed()
        # On another thread: heartbeats must not wait for a slow disk.
        await offload(self._keyring.persist)


def _check_same(own: Authorized, in_force: Mapping[str, Authorized]) -> None:
    """Refuse copies of one revision that differ. A line that only some have may be new, or revoked."""
    for name, theirs in in_force.items():
        if theirs.revision == own.revision and (changes := differences(own.lines, theirs.lines)):
            raise Conflict(
                f"the cluster has not agreed on a set, and the copy of {name} has {first_names(changes, _NAMES_SHOWN)}",
                hint="run `fdn keys push` from the right folder first",
            )


def _parse_pushed(text: Any) -> Authorized:
    try:
        return Authorized.parse(str(text), strict=True)
    except ValueError as error:
        raise BadRequest(f"this is not a valid authorised set: {error}") from None
