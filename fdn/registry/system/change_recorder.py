"""Writes the kernel's changes into the journal: members, leaders, topology, keys, services and the node's start."""

import binascii
import dataclasses
import functools
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from fdn import __version__
from fdn.registry.index import Change
from fdn.runtime.diagnostics import facts
from fdn.runtime.diagnostics.journal import AFTER_CRASH, AFTER_SILENCE, Journal
from fdn.runtime.diagnostics.loaded_code import LOADED
from fdn.runtime.membership.view import View
from fdn.settings import Settings

if TYPE_CHECKING:
    from fdn.declarations import AppContents

__all__ = ("WITHDRAWN", "ChangeRecorder", "CodeDeployment", "own_deployment")

# system request -> the kind of journal entry that names the request's caller as its actor
_REQUESTS: Final = {"fdn.topology.set": "topology", "fdn.keys.put": "keys", "fdn.raft.transfer": "leader"}
# a change within this time after such a request is attributed to the request's caller
_REQUEST_EFFECT_S: Final = 10.0
# settings that differ between nodes, and are left out of the settings' checksum
_PER_NODE: Final = ("name", "bind", "advertise", "join", "data_dir", "key_file", "audit_file", "http", "dns")
WITHDRAWN: Final = "withdrawn"  # the cause of an instance's end on a node that lives
_GONE: Final = {"dead": "its node is dead", "left": "its node has left"}
_RUNS_MAX: Final = 10_000


class CodeDeployment(msgspec.Struct, frozen=True):
    """The start at which a node began to run its current code. `code` and `replaced` are the journal's checksums."""

    code: str
    at: float
    node: str
    replaced: str = ""


def own_deployment(journal: Journal, name: str) -> CodeDeployment | None:
    """Return the deployment of this node's code. With a stored journal, a mere restart is no deployment."""
    found = None
    for entry in journal.recent(["deployment"], 0.0):
        if entry.subject == name and entry.event == "started":
            code = entry.versions.get("code", "")
            if found is None or found.code != code:
                found = CodeDeployment(code, entry.at, name, found.code if found else "")
    return found


class ChangeRecorder:
    """Turns the kernel's facts and registry changes into journal entries.

    Each member also records the changes of the other members, so an entry survives the loss of its subject.
    """

    def __init__(self, journal: Journal, now: Callable[[], float]) -> None:
        self._journal = journal
        self._now = now
        # By kind of journal entry: the name of the latest caller that requested such a change, and the time of its
        # request.
        self._callers: dict[str, tuple[str, float]] = {}
        self._has_joined = False  # members and services that are found while joining are not changes
        self._runs: dict[str, tuple[str, int]] = {}  # name -> (id, boot generation), until the member leaves

    def request_hooks(self) -> dict[str, Callable[[str], None]]:
        """Return, by system request, the callbacks that record which caller requested a change."""
        return {request: functools.partial(self._on_request, kind) for request, kind in _REQUESTS.items()}

    def on_joined(self, name: str, settings: Settings, apps: Sequence["AppContents"]) -> None:
        """Record the node's start, with checksums of its settings and of its application's code."""
        self._has_joined = True
        handlers = [each.target for app in apps for each in app.services]
        handlers += [each.handler for app in apps for each in app.subscriptions]
        handlers += [each.handler for app in apps for each in app.timers]
        handlers += [each.target for app in apps for each in app.models]
        handlers += [each.target for app in apps for each in app.actors]
        handlers += [each.function for app in apps for each in (*app.tasks.values(), *app.children)]
        modules = {getattr(getattr(each, "func", each), "__module__", None) or "fdn" for each in handlers}
        packages = frozenset(module.partition(".")[0] for module in modules) - {"fdn"}
        shared = [getattr(settings, each.name) for each in dataclasses.fields(settings) if each.name not in _PER_NODE]
        checksum = LOADED.remember(packages)
        code = {"code": f"{checksum:08x}"} if checksum and apps else {}
        versions = {"fdn": __version__, **code, "settings": f"{binascii.crc32(ascii(shared).encode()):08x}"}
        text = f"{name} started: {', '.join(map(' '.join, versions.items()))}"
        self._journal.write(
            "deployment", name, text, cause="process start", actor=name, event="started", versions=versions
        )

    def on_keys(self, difference: str) -> None:
        """Record that another set of keys and rules is in force."""
        text = "authorised keys or rules changed"
        self._journal.write("keys", "authorized", text, cause=difference, actor=self._caller("keys"), key=difference)

    def on_fact(self, fact: facts.Fact) -> None:
        """Record a fact, if it is a change of the cluster."""

        def write(
            kind: str, subject: str, text: str, cause: str, actor: str, level: str = "info", event: str = ""
        ) -> None:
            age_s = max(0.0, self._now() - fact.at)
            self._journal.write(
                kind, subject, text, cause=cause, actor=actor, key=text, level=level, age_s=age_s, event=event
            )

        match fact:
            case facts.MemberAlive(name=name):
                cause = self._cause_of_return(fact)
                # `fact.before` is the member's former status. A suspect member that proves alive has not joined anew.
                if self._has_joined and fact.before != "suspect":
                    write("member", name, f"{name} joined", cause, name)
                elif self._has_joined and cause == AFTER_CRASH:  # before any member declared it dead
                    write("member", name, f"{name} began its run {fact.incarnation[0]}", cause, name, "error")
            case facts.MemberDead(name=name) if self._has_joined:
                write("member", name, f"{name} died", fact.reason, _name(fact.by), "error")
            case facts.MemberLeft(name=name):
                self._runs.pop(name, None)
                if self._has_joined:
                    write("member", name, f"{name} left", fact.reason, name, event="left")
            case facts.LeaderChanged(name=name) if name:
                write("leader", name, f"{name} leads consensus in term {fact.term}", fact.cause, self._caller("leader"))
            case facts.TopologyChanged() if self._has_joined:
                text = f"topology changed from {fact.before} to {fact.after}"
                write("topology", "topology", text, fact.why, self._caller("topology"))
            case facts.TopologySwitchEnded() if fact.why_not:
                text = f"topology switch rolled back to {fact.topology}"
                write("topology", "topology", text, fact.why_not, self._caller("topology"), "warning")
            case facts.ClusterLinkUp():
                write("federation", fact.link, f"link {fact.link} is up", "", fact.gateway)
            case facts.ClusterLinkDown():
                write("federation", fact.link, f"link {fact.link} is down", fact.reason, "", "warning")
            case facts.InstanceEjected():
                text = f"{fact.service} on {fact.name} was ejected from load balancing"
                write("healing", fact.service, text, f"{fact.failures} consecutive failures", "balancer", "warning")
            case facts.InstanceReturned():
                text = f"{fact.service} on {fact.name} is back in load balancing"
                write("healing", fact.service, text, "it answers again", "balancer")
            case facts.BreakerChanged():
                text = f"the circuit breaker of {fact.service} is {fact.state}"
                level = "warning" if fact.state == "open" else "info"
                write("healing", fact.service, text, f"{fact.failed} of {fact.tries} calls failed", "breaker", level)

    def on_instances(self, changes: Iterable[Change], view: View) -> None:
        """Record the instances that came, went or changed their version."""
        for change in changes if self._has_joined else ():
            before, after, cause = change.before, change.after, ""
            instance = after or before
            if instance is None or (before and after and before.version == after.version):
                continue
            name, node = f"{instance.service} {instance.version}".strip(), instance.node_name
            event = "up"
            if after is None:
                member = view.members.get(instance.node)
                cause = _GONE.get(member.status if member else "", WITHDRAWN)
                event = "lost" if member and member.status == "dead" else "gone"
            elif before is not None:
                cause = f"replaces version {before.version or 'none'}"
                event = "replaced"
            text = f"{name} is up on {instance.place}" if after else f"{name} is gone from {instance.place}"
            versions = {"service": instance.version}
            self._journal.write(
                "service", instance.service, text, cause=cause, actor=node, key=text, event=event, versions=versions
            )

    def _cause_of_return(self, fact: facts.MemberAlive) -> str:
        """Record a member's id and boot generation, and return why the member was away; empty for a first join."""
        # Pop and reinsert, so that the first key is the member that has returned least recently.
        known, run = self._runs.pop(fact.name, None), (fact.node, fact.incarnation[0])
        self._runs[fact.name] = run
        if len(self._runs) > _RUNS_MAX:
            del self._runs[next(iter(self._runs))]
        # The member has another id or boot generation, and did not leave in between: leaving removes its entry.
        if known not in (None, run):
            return AFTER_CRASH
        return {"dead": AFTER_SILENCE, "left": "it had left"}.get(fact.before, "")

    def _on_request(self, kind: str, caller: str) -> None:
        self._callers[kind] = _name(caller), self._now()

    def _caller(self, kind: str) -> str:
        """Return and forget the caller that recently requested this kind of change; empty if there is none."""
        caller, at = self._callers.pop(kind, ("", 0.0))
        return caller if caller and self._now() - at < _REQUEST_EFFECT_S else ""


def _name(peer: str) -> str:
    """Return the name in a peer's id, which is the part before the last hyphen."""
    return peer.rpartition("-")[0] or peer
