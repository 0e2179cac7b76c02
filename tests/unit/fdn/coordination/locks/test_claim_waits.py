import asyncio

from fdn.consensus.claims import AddClaim, ClaimKind, ClaimOperation, PushItem, RemoveClaim
from fdn.consensus.identity import LogIndex, Term
from fdn.consensus.machine import Command, MachineLimits, OpenSession, SessionCommand, encode_command
from fdn.consensus.machine.machine import Machine
from fdn.consensus.raft.messages import Entry, EntryKind
from fdn.coordination.locks.claim_waits import ClaimWaits
from fdn.coordination.requests.messages import WaitCondition, WaitQueueRequest
from fdn.testing import virtual

LOCK = ClaimKind.LOCK


class Log:
    """A machine, and who waits for its lines."""

    def __init__(self) -> None:
        self.machine = Machine(
            MachineLimits(), on_wait_queue=lambda line, settled: self.waits.on_queue_changed(line, settled)
        )
        self.waits = ClaimWaits(self.machine, asyncio.get_running_loop())
        self.apply(OpenSession("somebody", 10.0))
        self.sequence = 0

    def apply(self, command: Command) -> int:
        index = LogIndex(self.machine.index + 1)
        self.machine.apply(Entry(index, Term(1), EntryKind.COMMAND, encode_command(command)))
        return index

    def do(self, operation: ClaimOperation) -> int:
        self.sequence += 1
        return self.apply(SessionCommand(LogIndex(1), self.sequence, self.sequence - 1, operation))


@virtual
async def test_each_is_woken_for_what_he_waits_for() -> None:
    log = Log()
    first, second, third = (log.do(AddClaim(LOCK, "x")) for _ in range(3))
    tasks = {
        claim: asyncio.create_task(log.waits.wait(WaitQueueRequest(LOCK, "x", WaitCondition.HELD, claim, 60.0)))
        for claim in (second, third)
    }
    gone = asyncio.create_task(log.waits.wait(WaitQueueRequest(LOCK, "x", WaitCondition.GONE, first, 60.0)))
    left = asyncio.create_task(log.waits.wait(WaitQueueRequest(LOCK, "x", WaitCondition.LEFT, first, 60.0)))
    await asyncio.sleep(1.0)
    log.do(RemoveClaim(LOCK, "x", first))
    await asyncio.sleep(1.0)
    assert gone.result().met
    assert gone.result().claim is None
    assert left.result().met
    found = tasks[second].result()
    assert found.claim is not None
    assert found.claim.token == second
    assert not tasks[third].done()
    assert len(log.waits) == 1
    await asyncio.sleep(60.0)
    late = tasks[third].result()
    assert not late.met
    assert late.claim is not None, "it waits still, and asks again"
    assert len(log.waits) == 0


@virtual
async def test_an_observer_sees_each_change() -> None:
    log = Log()
    empty = await log.waits.wait(WaitQueueRequest(LOCK, "x", WaitCondition.CHANGED, -1, 60.0))
    assert (empty.met, empty.lines) == (True, ())
    looking = asyncio.create_task(log.waits.wait(WaitQueueRequest(LOCK, "x", WaitCondition.CHANGED, 0, 60.0)))
    await asyncio.sleep(1.0)
    claim = log.do(AddClaim(LOCK, "x", value=b"here"))
    (line,) = (await looking).lines
    assert (line.changed, line.held, line.owners) == (claim, 1, {1: "somebody"})
    log.do(RemoveClaim(LOCK, "x", claim))
    assert (await log.waits.wait(WaitQueueRequest(LOCK, "x", WaitCondition.CHANGED, claim, 60.0))).lines == ()


@virtual
async def test_a_list_leaves_out_what_is_large() -> None:
    log = Log()
    log.do(PushItem("jobs", bytes(1000)))
    log.do(AddClaim(ClaimKind.QUEUE, "jobs"))
    log.do(AddClaim(LOCK, "x"))
    (line,) = (await log.waits.wait(WaitQueueRequest(ClaimKind.QUEUE, ""))).lines
    assert line.holders[0].item is not None
    assert line.holders[0].item.value == b""
