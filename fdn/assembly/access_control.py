"""Access control of a node with CURVE keys: authentication, authorisation and the audit log.

This module connects the components of `fdn.keys` to the node's two planes. The *authorised set* is the list of public
keys that may connect, with their permission rules. A node without a `key_file` does not import this module, and makes
no access checks.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec

from fdn.coordination.key_value.metadata_store import MetadataStore
from fdn.coordination.raft_group.lazy_consensus import LazyConsensus
from fdn.errors import ConfigError, Denied
from fdn.handlers.access_guard import AccessGuard
from fdn.keys.audit import AuditLog
from fdn.keys.authorized_replication import AuthorizedSetReplicator, changes_authorized_set
from fdn.keys.keyring import Keyring, KeyWatch
from fdn.keys.log_suppression import PeerLogSuppressor
from fdn.keys.permissions import Permissions
from fdn.keys.request_permissions import acts_of, is_audited, permission_of
from fdn.parts import MEMBERS
from fdn.runtime.control.control_plane import ControlPlane
from fdn.runtime.diagnostics.facts import Fact, HandshakeRefused
from fdn.runtime.links.sessions import Session
from fdn.runtime.membership.disks import no_disk_error, sees_disk
from fdn.settings import Settings
from fdn.transports.offload import offload
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.handshake import RefusedCode, Role
from fdn.warnings.problems import Problem

__all__ = ("AccessControl",)

_log = logging.getLogger(__name__)
# After one of these times, a joining node admits clients by its own authorised set. A stateless node never does.
_HOLD_S_MAX: Final = 5.0
_HOLD_ALONE_S: Final = 0.5  # from the start of the join, if no member has replied
_NODE_KEYS: Final = "node_keys"  # the feature of a client that learns the cluster's node keys


class AccessControl:
    """One node's keys, permissions and audit log.

    It is created on the user's event loop. Facts and notifications of changed rules are delivered on that loop.

    Args:
        settings: The node's settings, which name the key file and the audit file.
        loop: The user's event loop.
        publish: Publishes a fact. It is called on `loop`.
        wall: Returns the seconds since 1970.
        on_keys: Called with a description of each change of the authorised set.

    Attributes:
        keyring: The node's keys, and the authorised set.
        permissions: Checks peers' requests against the permission rules.
        replicator: Follows and replaces the cluster's authorised set. `attach` creates it.

    Raises:
        ConfigError: The keys cannot be used, or belong to another node.
    """

    def __init__(
        self,
        settings: Settings,
        loop: asyncio.AbstractEventLoop,
        publish: Callable[[Fact], None],
        wall: Callable[[], float],
        on_keys: Callable[[str], None] = lambda difference: None,
    ) -> None:
        path, name = settings.key_file, settings.name
        self._loop = loop
        self._publish = publish
        self.keyring = Keyring(path, self._on_connection_refused, wall, settings.data_dir)
        if name not in ("", self.keyring.name):
            raise ConfigError(
                f'key_file = "{path}" is the key of {self.keyring.name!r}, and this node is {name!r}',
                hint=f"give it a key of its own: `fdn keys issue {name}`",
                key="key_file",
            )
        self._audit = AuditLog(settings.audit_file, self.keyring.name, wall) if settings.audit_file else None
        self.permissions = Permissions(self.keyring, self.audit)
        self.replicator: AuthorizedSetReplicator
        self._joins = settings.joins
        self._is_stateless = settings.stateless
        self._hold_timers: list[asyncio.TimerHandle] = []
        self._logged_refusals = PeerLogSuppressor()

        def on_changed(difference: str) -> None:
            self.record_set()
            on_keys(difference)

        self.keyring.on_changed = on_changed

    def record_set(self) -> None:
        """Note in the audit log which keys and rules are in force."""
        if self._audit is not None:
            self._audit.record_set(self.keyring.authorized)

    def check_key(self, key: bytes | None, node: str, role: Role, name: str) -> str:
        """Return why a peer's key does not match the id, role or name that it claims; empty if it matches.

        Either plane's loop may call this method.
        """
        reason = self.keyring.identity_refusal(key, node, role, name)
        # deduplicate by the key's owner, because a peer chooses its own id
        owner = self.keyring.authorized.owner(key) if key else None
        if reason and self._logged_refusals.is_new(owner.name if owner else "", reason):
            _log.warning("refused peer %s: %s", node[:100], reason, extra={"peer": node[:100]})
            self.audit("peer denied", node, reason)
        return reason

    def on_token_refused(self, peer: str, reason: str) -> None:
        """Log and audit an HTTP request whose token is unknown, or names no valid key."""
        if self._logged_refusals.is_new(peer, reason):
            _log.warning("refused a token: %s", reason, extra={"peer": peer})
            self.audit("token refused", peer, reason)

    def guard(self, node: str) -> AccessGuard:
        """Return the guard that checks incoming calls, casts, events and subscriptions."""
        return AccessGuard(node, self.permissions.denial)

    def attach(
        self,
        control: ControlPlane,
        consensus: LazyConsensus,
        loop: asyncio.AbstractEventLoop,
        on_changed: Callable[[], None],
    ) -> Callable[[], None]:
        """Authorise the control plane's requests, and follow changes of the authorised set.

        Changes come from the local file and from the cluster. Call this method on the control plane's loop.

        Args:
            consensus: The node's access to the Raft group, which stores the cluster's authorised set.
            on_changed: Called on the user's loop when a new authorised set is in force.

        Returns:
            A function that stops following the changes.
        """

        def node_keys_notice() -> Envelope:
            authorized = self.keyring.authorized
            lines = [str(it) for it in authorized.entries if it.role == "node"]
            body = {"node": consensus.identity.node, "revision": authorized.revision, "keys": lines}
            return Envelope(Kind.CORE, "fdn.node_keys", body=msgspec.Raw(msgspec.msgpack.encode(body)))

        def on_client(session: Session) -> None:
            if _NODE_KEYS in session.hello.features:
                session.reply(node_keys_notice())

        def recheck_keys() -> None:
            control.links.recheck_keys()
            control.links.send_clients(node_keys_notice(), feature=_NODE_KEYS)
            with contextlib.suppress(RuntimeError):  # the user's loop is closed, so there is nothing to notify
                self._loop.call_soon_threadsafe(on_changed)

        def require_disk() -> None:
            if not sees_disk(consensus.members):
                raise no_disk_error("keys and rules beside a read-only key folder")

        control.links.on_client = on_client
        # The set of a joining node may be outdated, so clients wait for `catch_up`.
        control.links.hold_clients(self._joins)
        if not self._is_stateless:
            self._hold_timers.append(loop.call_later(_HOLD_S_MAX, control.links.hold_clients, False))
        watch = KeyWatch(self.keyring, loop, recheck_keys)
        key_sync = self.replicator = AuthorizedSetReplicator(
            self.keyring,
            MetadataStore(consensus.request_store),
            # The stored identity may hold a cluster id before `LazyConsensus` has started.
            lambda: consensus in control.layers and bool(consensus.identity.cluster_id),
            lambda: consensus.members,
            loop,
            recheck_keys,
            control.send_request,
            require_disk,
        )
        control.requests.handlers |= {
            "fdn.keys.get": key_sync.get,
            "fdn.keys.put": key_sync.put,
            "fdn.keys.undone": key_sync.undone,
        }
        control.requests.authorise = self._authorise
        control.requests.authorise_reply = self._authorise_reply
        # `checker_for_member` gives the permission check for one member.
        consensus.restrict = self.permissions.checker_for_member

        def detach() -> None:
            for timer in self._hold_timers:
                timer.cancel()
            watch.close()
            key_sync.close()

        return detach

    def restricts_declarations(self) -> bool:
        """Return whether a rule denies this node any service or subscription."""
        rules = (self.keyring.authorized.deciding_rule(self.keyring.name, act, ">") for act in ("serve", "subscribe"))
        return any(rule is not None and rule.effect == "deny" for rule in rules)

    def on_joining(self, control: ControlPlane) -> None:
        """Admit the waiting clients soon if no member replies. Call this method on the loop of `control`."""

        def admit_if_alone() -> None:
            if not self.replicator.others_alive():
                control.links.hold_clients(False)

        if not self._is_stateless:
            self._hold_timers.append(asyncio.get_running_loop().call_later(_HOLD_ALONE_S, admit_if_alone))

    async def catch_up(self, control: ControlPlane) -> None:
        """Fetch the cluster's set after the join, then answer the waiting clients. Run it on the loop of `control`."""
        await self.replicator.catch_up()
        control.links.hold_clients(False)

    def problems(self) -> Iterator[Problem]:
        """Yield this node's problems with its keys. Call this method on the control plane's loop."""
        name = self.keyring.name
        yield from self.replicator.problems()
        if expiry := self.keyring.expiry_problem():
            yield expiry
        if self._audit is not None and (lost := self._audit.lost):
            yield Problem(
                kind="store_full",
                subject=f"audit@{name}",
                sentence=f"{name} cannot write its audit log, and has lost {lost} entries",
                reason="free or repair the disk of audit_file; the next written entry ends this problem",
                numbers={"lost_entries": lost},
                node=name,
            )

    async def close(self) -> None:
        """Write the authorised set to disk, and close the audit log."""
        await offload(self.keyring.persist)
        if self._audit is not None:
            await offload(self._audit.close)

    def _authorise(self, session: Session, request: str, payload: Any) -> Denied | None:
        """Return the error that denies a system request, or None to allow it. Write the audit entries."""
        # `may_change` is true for a node's key and false for a client's, so it also tells members from clients below.
        changes_keys = changes_authorized_set(request, payload)
        if changes_keys and not self.keyring.may_change(session.key):
            reason = f"the key of {session.peer} is a client's: only nodes change the authorised keys"
            hint = ""
            if request == "fdn.kv.txn":
                reason = f"this key or prefix reaches into fdn/, and {reason}, which lie there"
                hint = "nothing was changed; use a key or prefix that does not cover fdn/"
            self.audit("request denied", session.peer, f"{request}: {reason}")
            return Denied(reason, hint=hint)
        # `MEMBERS` marks a request that only members may send, whatever the rules allow.
        if permission_of(request) == MEMBERS and not self.keyring.may_change(session.key):
            reason = f"the key of {session.peer} is a client's: only members send {request}"
            self.audit("request denied", session.peer, reason)
            return Denied(reason)
        denied = self.permissions.request_denial(session.peer, request, payload)
        if changes_keys and denied is None:
            self.audit("authorised set changed", session.peer, request, always=True)
        # Members exchange secrets all the time, so these requests are audited only when a client sends them.
        reveals_secrets = permission_of(request).subject.startswith("secrets.") and not self.keyring.may_change(
            session.key
        )
        if denied is None and (reveals_secrets or is_audited(request)):
            acts = ", ".join(" ".join(act) for act in acts_of(request, payload))
            self.audit("request allowed", session.peer, f"{request}: {acts}", always=True)
        return denied

    def _authorise_reply(self, session: Session, request: str, payload: Any) -> Denied | None:
        """Check a read's permission again before the reply, because a watch may outlast the permission.

        The result of a write is always sent.
        """
        if permission_of(request).act != "read":
            return None
        if reason := self.keyring.identity_refusal(session.key, session.peer, session.hello.role):
            return Denied(reason)
        return self.permissions.request_denial(session.peer, request, payload)

    def audit(self, event: str, peer: str, reason: str, *, always: bool = False) -> None:
        """Write an entry to the audit log, if the node has one. Any thread may call this method."""
        if self._audit is not None:
            self._audit.write(event, peer, reason, always=always)

    def _on_connection_refused(self, peer: str, reason: str) -> None:
        """Audit a connection that the keyring has refused, and publish a fact. Either plane's loop calls it."""
        self.audit("connection refused", peer, reason)
        # Posting the fact raises `RuntimeError` if the user's loop is closed; it is dropped then.
        fact = HandshakeRefused(self._loop.time(), peer, RefusedCode.DENIED, reason, inbound=True)
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._publish, fact)
