"""The requester alone, against a cluster that a test plays."""

import asyncio
import random
from collections.abc import Sequence

import pytest

from fdn.consensus.identity import LogIndex
from fdn.consensus.machine import (
    HANDLE_BITS,
    Failure,
    FailureCode,
    OpenSession,
    Put,
    SessionCommand,
    Txn,
    TxnResult,
    decode_command,
)
from fdn.coordination.requests.messages import ConsensusReply, ConsensusRequest, ConsensusRequestKind
from fdn.coordination.requests.requester import Requester, new_handle
from fdn.coordination.requests.session import WINDOW
from fdn.errors import Conflict, Error, NoQuorum, NotLeader, Overloaded, Unreachable, to_wire
from fdn.testing import until, virtual

SET = Txn(then=(Put("k", b"v"),))
DONE = TxnResult(True, ((),), 9)


class Played:
    """Who leads, and what was asked of whom."""

    def __init__(self, is_starved: bool = False, is_huge: bool = False) -> None:
        self.leads = "a"
        self.asked: list[tuple[str, ConsensusRequest]] = []
        self.begun = 0
        self.outcomes: list[ConsensusReply | Error] = []
        self.requester = Requester(
            "me",
            self,
            asyncio.get_running_loop(),
            random.Random(1),
            session_ttl_s=15.0,
            unanswered_max=4,
            is_responsive=lambda: True,
            is_starved=lambda: is_starved,
            is_cluster_huge=lambda: is_huge,
        )

    def leader(self) -> str:
        return self.leads

    def replica_for(self, request: ConsensusRequest) -> str:
        return "spare"

    def send_requests(self, node: str, requests: Sequence[ConsensusRequest]) -> bool:
        self.asked += [(node, question) for question in requests]
        return True

    def no_quorum_reason(self) -> str:
        return "" if self.leads else "a of a, b, c cannot be reached"

    def bootstrap(self) -> None:
        self.begun += 1

    async def next(self) -> tuple[str, ConsensusRequest]:
        await until(lambda: self.asked, "a question")
        return self.asked.pop(0)

    def answer(self, question: ConsensusRequest, result: object) -> None:
        if isinstance(result, Error):
            self.requester.on_replies([ConsensusReply(question.id, error=to_wire(result))])
        else:
            self.requester.on_replies([ConsensusReply(question.id, result)])  # type: ignore[arg-type]

    async def open(self, number: int = 3) -> None:
        _, question = await self.next()
        assert isinstance(decode_command(question.body), OpenSession)
        self.answer(question, LogIndex(number))


def do_of(question: ConsensusRequest) -> SessionCommand:
    command = decode_command(question.body)
    assert isinstance(command, SessionCommand)
    return command


@virtual
async def test_a_state_changing_request_is_retried_with_the_same_number() -> None:
    played = Played()
    played.requester.execute(SET, 5.0, played.outcomes.append)
    await played.open()
    node, first = await played.next()
    assert (node, do_of(first).sequence) == ("a", 1)
    played.leads = "b"
    played.requester.on_leader()
    node, second = await played.next()
    assert (node, second) == ("b", first)
    played.answer(second, DONE)
    played.answer(first, DONE)  # too late
    assert [outcome.result for outcome in played.outcomes if isinstance(outcome, ConsensusReply)] == [DONE]
    played.leads = ""
    await played.requester.close()


@virtual
async def test_a_write_overtakes_none_that_waits_for_the_window() -> None:
    played = Played()
    played.requester.execute(SET, 5.0, played.outcomes.append)
    await played.open()
    played.answer((await played.next())[1], DONE)
    session = played.requester.session
    first, _ = session.reserve(WINDOW)  # as the user's loop does
    played.requester.execute(SET, 5.0, played.outcomes.append)
    session.end(first)
    played.requester.execute(Txn(then=(Put("later", b""),)), 5.0, played.outcomes.append)
    _, request = await played.next()
    assert do_of(request) == SessionCommand(session.handle, first + WINDOW, first, SET)
    played.leads = ""
    await played.requester.close()


@virtual
async def test_a_follower_redirects_to_the_leader() -> None:
    played = Played()
    played.requester.send_request(ConsensusRequestKind.READ, b"", 5.0, played.outcomes.append)
    _, question = await played.next()
    played.answer(question, NotLeader("no", leader="c"))
    node, again = await played.next()
    assert (node, again) == ("c", question)
    played.answer(again, DONE)
    assert len(played.outcomes) == 1


@virtual
async def test_without_a_leader_the_error_names_the_missing_members() -> None:
    played = Played()
    played.leads = ""
    played.requester.send_request(ConsensusRequestKind.READ, b"", 2.0, played.outcomes.append)
    await until(lambda: played.outcomes, "the end")
    assert played.begun
    assert not played.asked
    (error,) = played.outcomes
    assert isinstance(error, NoQuorum)
    assert "a of a, b, c" in str(error)
    assert error.retryable


@virtual
async def test_a_session_that_ended_is_replaced_for_what_it_never_did() -> None:
    played = Played()
    played.requester.execute(SET, 5.0, played.outcomes.append)
    await played.open(3)
    _, question = await played.next()
    played.answer(question, Failure(FailureCode.NO_SESSION, "ended"))
    await played.open(4)
    _, question = await played.next()
    assert do_of(question).session == 4
    # Sent twice, it may have been done in the session's time.
    played.requester.on_lost("a")
    _, question = await played.next()
    played.answer(question, Failure(FailureCode.NO_SESSION, "ended"))
    (error,) = played.outcomes
    assert isinstance(error, Conflict)
    assert error.facts["maybe_carried_out"]


@virtual
async def test_more_than_it_may_hold_is_refused() -> None:
    played = Played()
    for _ in range(5):
        played.requester.send_request(ConsensusRequestKind.READ, b"", 5.0, played.outcomes.append)
    await until(lambda: played.outcomes, "a refusal")
    assert isinstance(played.outcomes[0], Overloaded)
    await played.requester.close()
    assert len(played.outcomes) == 5


@virtual
async def test_a_local_read_goes_to_any_member_that_holds_the_log() -> None:
    played = Played()
    played.requester.send_request(ConsensusRequestKind.LOCAL_READ, b"", 5.0, played.outcomes.append)
    assert (await played.next())[0] == "spare"


@pytest.mark.parametrize(("is_starved", "pause_s"), [(False, 1.0), (True, 8.0)])
@virtual
async def test_a_starved_machine_retries_a_request_later(is_starved, pause_s):
    played, loop = Played(is_starved), asyncio.get_running_loop()
    played.requester.send_request(ConsensusRequestKind.READ, b"", 30.0, played.outcomes.append)
    await played.next()
    asked_at = loop.time()
    await played.next()
    assert loop.time() - asked_at == pytest.approx(pause_s, rel=0.1)
    await played.requester.close()


@virtual
async def test_in_a_huge_cluster_retries_back_off_and_voters_are_pinged_only_before_the_deadline():
    played, loop, overdue_at = Played(is_huge=True), asyncio.get_running_loop(), []
    ends_at = loop.time() + 30
    played.requester.on_overdue = lambda: overdue_at.append(loop.time())
    played.requester.send_request(ConsensusRequestKind.READ, b"", 30.0, played.outcomes.append)
    await asyncio.sleep(30.1)
    assert len(played.asked) == 6  # after 0, 1, 3, 7, 15 and 23 s
    assert ends_at - 1 < overdue_at[0] < ends_at - 0.5
    assert len(played.outcomes) == 1
    await played.requester.close()


@virtual
async def test_in_a_huge_cluster_a_renewal_is_sent_once_and_its_late_reply_counts():
    played = Played(is_huge=True)
    played.requester.send_request(ConsensusRequestKind.RENEW, b"", 5.0, played.outcomes.append)
    await asyncio.sleep(12)
    ((_, request),) = played.asked
    played.answer(request, LogIndex(1))
    assert [outcome.result for outcome in played.outcomes] == [1]
    await played.requester.close()


@virtual
async def test_in_a_huge_cluster_a_new_leader_gets_only_the_newest_renewal():
    played = Played(is_huge=True)
    for _ in range(2):
        played.requester.send_request(ConsensusRequestKind.RENEW, b"", 5.0, played.outcomes.append)
        await asyncio.sleep(5)
    played.leads = "b"
    played.requester.on_leader()
    await asyncio.sleep(4)
    assert played.asked[2:] == [("b", played.asked[1][1])]
    await played.requester.close()


def test_a_handle_is_long_and_new_each_time() -> None:
    drawn = {new_handle() for _ in range(100)}
    assert len(drawn) == 100
    assert {handle.bit_length() for handle in drawn} == {HANDLE_BITS}


@virtual
async def test_a_refused_request_is_retried_after_a_backoff() -> None:
    played = Played()

    async def refuse(errors: dict[str, Error]) -> int:
        """How often a question is asked within a second; each who is asked answers after a moment."""
        asked, ends_at = 0, asyncio.get_running_loop().time() + 1.0
        played.requester.send_request(ConsensusRequestKind.READ, b"", 1.0, played.outcomes.append)
        while asyncio.get_running_loop().time() < ends_at:
            await asyncio.sleep(0.0001)
            while played.asked and asked < 1000:
                node, question = played.asked.pop()
                played.answer(question, errors[node])
                asked += 1
        return asked

    full = Overloaded("no room")
    assert await refuse({"a": NotLeader("no", leader="c"), "c": full}) < 30, "whoever is overloaded is left alone"
    assert await refuse({"a": NotLeader("no", leader="c"), "c": NotLeader("no", leader="a")}) < 30, "each names another"


@virtual
async def test_a_waiting_watch_needs_no_timer_and_is_repeated_soon_after_a_lost_connection() -> None:
    played, loop = Played(), asyncio.get_running_loop()
    played.requester.send_request(ConsensusRequestKind.WATCH, b"", 60.0, played.outcomes.append)
    node, _ = await played.next()
    await asyncio.sleep(1)
    assert played.requester._timer is not None
    assert played.requester._timer.when() > loop.time() + 50
    played.requester.on_lost(node)
    await until(lambda: played.asked, timeout_s=0.1)
    await until(lambda: len(played.asked) == 2, "a repetition for a holder that has dropped it", timeout_s=2.2)
    await until(lambda: played.outcomes, timeout_s=57.1)
    assert len(played.asked) == 2


@pytest.mark.parametrize("refusal", [NotLeader("no"), NoQuorum("no"), Overloaded("no"), Unreachable("this node stops")])
@virtual
async def test_a_passing_refusal_does_not_hide_the_result_of_an_earlier_send(refusal) -> None:
    played = Played()
    played.requester.execute(SET, 5.0, played.outcomes.append)
    await played.open()
    _, question = await played.next()
    played.answer(question, Error("leadership ended", maybe_carried_out=True))
    played.answer((await played.next())[1], refusal)
    assert not played.outcomes
    played.answer((await played.next())[1], DONE)
    assert [it.result for it in played.outcomes] == [DONE]
