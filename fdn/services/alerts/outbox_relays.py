"""The metadata record of which nodes relay each transactional outbox, and the problem `outbox_without_relay`.

Only a relay can see an outbox's rows, so without this record an outbox that has lost its relays would go unnoticed.
Each relay registers itself, the Raft leader checks the record, and an operator can dismiss an outbox.
"""

import contextlib
import shlex
from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, Final

import msgspec

from fdn.coordination.key_value.metadata_store import MetadataStore, StoredEntry
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("WITHOUT_RELAY", "dismiss_outboxes", "keep_relays_registered", "outboxes_without_relay")

WITHOUT_RELAY: Final = "outbox_without_relay"

_KEY: Final = "fdn.alerts/relays"
_RESTART_S: Final = 60.0  # grace period in which a restarting relay does not count as missing


class _RelayRun(msgspec.Struct):
    """One run of a node, and the outboxes that it relays. A node may restart without its relays."""

    node: str
    generation: int
    name: str
    outboxes: list[str]


async def keep_relays_registered(kernel: "Kernel", outboxes: list[str]) -> None:
    """Keep this node's relays registered, even across a restore. Runs on the control plane until cancelled."""
    identity, store = kernel.identity, MetadataStore(kernel.consensus.request_store)
    # Only the first registration removes other nodes. Otherwise two nodes that see each other as dead would overwrite
    # each other forever.
    is_new = True

    async def register(entry: StoredEntry) -> None:
        nonlocal is_new
        generation, _ = kernel.control.last_view.members[identity.node].incarnation
        mine = _RelayRun(node=identity.node, generation=generation, name=identity.name, outboxes=outboxes)
        if mine not in (runs := _decode(entry.value)):
            runs = [run for run in runs if (run.node, run.generation) != (mine.node, generation)]
            for run in runs:
                if is_new and not _is_running(kernel, run):
                    run.outboxes = [it for it in run.outboxes if it not in outboxes]
            if await _write(store, entry, [*runs, mine]):
                is_new = False

    await store.follow(_KEY, register)


async def dismiss_outboxes(kernel: "Kernel", outboxes: Collection[str]) -> None:
    """Remove outboxes from the record, until a relay registers them again.

    Raises:
        Error: There is no majority.
    """
    store = MetadataStore(kernel.consensus.request_store)
    while True:
        runs = _decode((entry := await store.read(_KEY)).value)
        for run in runs:
            run.outboxes = [it for it in run.outboxes if it not in outboxes]
        if await _write(store, entry, runs):
            return


def outboxes_without_relay(kernel: "Kernel") -> Iterator[Problem]:
    """Yield a problem for each recorded outbox that no living node relays. Only the Raft leader yields any."""
    member = kernel.consensus.started_member
    if member is None or member.group is None or member.group.status().leader != member.me:
        return
    from fdn.consensus.machine import Get  # imported late, because most members hold no Raft log

    runs = [run for entry in member.group.machine.get(Get(_KEY)) for run in _decode(entry.value)]
    if not runs or kernel.host.loop.time() - kernel.started_at < _RESTART_S:
        return
    # members whose membership has just changed may be restarting, so their relays still count
    recently_changed = {it.subject for it in kernel.journal.recent(("member",), kernel.wall() - _RESTART_S)}
    relayed = {it for run in runs if run.name in recently_changed or _is_running(kernel, run) for it in run.outboxes}
    for outbox in sorted({it for run in runs for it in run.outboxes} - relayed):
        names = sorted({run.name for run in runs if outbox in run.outboxes})
        dismissal = shlex.join(["fdn", "alerts", "ack", f"{WITHOUT_RELAY}:{outbox}", "--close"])
        yield Problem(
            kind=WITHOUT_RELAY,
            subject=outbox,
            sentence=f"no node relays the outbox of the database {outbox}, so its tasks wait",
            reason=f"start a relay, or dismiss the outbox with `{dismissal}`; its last relay ran on {', '.join(names)}",
            look=f"fdn journal {names[0]}",
            causes=tuple(f"node_gone:{name}" for name in names),
        )


def _is_running(kernel: "Kernel", run: _RelayRun) -> bool:
    member = kernel.control.last_view.members.get(run.node)
    return member is not None and member.status in ("alive", "suspect") and member.generation <= run.generation


def _decode(value: bytes | None) -> list[_RelayRun]:
    with contextlib.suppress(ValueError, RecursionError):  # the relays rewrite an unreadable record
        return msgspec.json.decode(value or b"[]", type=list[_RelayRun])
    return []


async def _write(store: MetadataStore, entry: StoredEntry, runs: list[_RelayRun]) -> int:
    return await store.replace([entry], {_KEY: msgspec.json.encode([it for it in runs if it.outboxes])})
