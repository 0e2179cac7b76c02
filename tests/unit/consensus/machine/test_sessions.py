import pytest

from fdn.consensus.identity import LogIndex
from fdn.consensus.machine import Failure, FailureCode, MachineLimits, OpenSession, SessionCommand, Txn
from fdn.consensus.machine.sessions import HANDLE_BITS, MachineSessions

LIMITS = MachineLimits(sessions_max=2, window_max=3, ttl_max_s=60.0)


def do(sequence: int, acknowledged: int = 0, session: int = 5) -> SessionCommand:
    return SessionCommand(LogIndex(session), sequence, acknowledged, Txn())


@pytest.fixture
def sessions() -> MachineSessions:
    made = MachineSessions(LIMITS)
    assert made.open(LogIndex(5), OpenSession("me", 10.0)) == 5
    return made


def answer(sessions: MachineSessions, command: SessionCommand, value: int) -> None:
    session, _ = sessions.admit(command)
    assert session is not None
    session.answers[command.sequence] = value


def test_a_duplicate_request_gets_the_same_result(sessions: MachineSessions):
    answer(sessions, do(1), 11)
    assert sessions.admit(do(1)) == (None, 11)
    answer(sessions, do(2), 12)
    assert sessions.admit(do(1)) == (None, 11)


def test_requests_may_come_out_of_order(sessions: MachineSessions):
    answer(sessions, do(2), 12)
    answer(sessions, do(1), 11)
    assert sessions.admit(do(2)) == (None, 12)


def test_an_acknowledged_request_is_forgotten_and_not_run_again(sessions: MachineSessions):
    answer(sessions, do(1), 11)
    answer(sessions, do(2, acknowledged=1), 12)
    session, told = sessions.admit(do(1))
    assert session is None
    assert isinstance(told, Failure)
    assert told.code is FailureCode.ANSWERED


@pytest.mark.parametrize(("acknowledged", "kept"), [(1, [9, 2]), (2, [9]), (8, [9]), (2**64 - 2, [])])
def test_an_acknowledgement_drops_exactly_the_results_up_to_it(sessions: MachineSessions, acknowledged, kept):
    for sequence in (9, 2):
        answer(sessions, do(sequence), sequence)
    session, _ = sessions.admit(do(2**64 - 1, acknowledged))
    assert session is not None
    assert list(session.answers) == kept


def test_a_request_cannot_acknowledge_itself(sessions: MachineSessions):
    answer(sessions, do(1, acknowledged=99), 11)
    assert sessions.admit(do(1, acknowledged=99)) == (None, 11)


def test_stored_results_are_bounded(sessions: MachineSessions):
    for sequence in (1, 2, 3):
        answer(sessions, do(sequence), sequence)
    _, told = sessions.admit(do(4))
    assert isinstance(told, Failure)
    assert told.code is FailureCode.TOO_MUCH
    answer(sessions, do(4, acknowledged=1), 4)


def test_a_session_that_has_ended(sessions: MachineSessions):
    assert sessions.close(LogIndex(5))
    assert not sessions.close(LogIndex(5))
    _, told = sessions.admit(do(1))
    assert isinstance(told, Failure)
    assert told.code is FailureCode.NO_SESSION


@pytest.mark.parametrize("ttl_s", [0.0, -1.0, 61.0, float("nan"), float("inf")])
def test_a_time_that_is_none(sessions: MachineSessions, ttl_s: float):
    assert isinstance(sessions.open(LogIndex(6), OpenSession("me", ttl_s)), Failure)


def test_sessions_are_bounded(sessions: MachineSessions):
    assert sessions.open(LogIndex(6), OpenSession("me", 1.0)) == 6
    assert isinstance(sessions.open(LogIndex(7), OpenSession("me", 1.0)), Failure)
    assert len(sessions) == 2
    assert [session.number for session in sessions] == [5, 6]
    assert isinstance(sessions.open(LogIndex(8), OpenSession("x" * 2000, 1.0)), Failure)


def test_a_session_with_a_handle_goes_by_that_alone():
    sessions = MachineSessions(MachineLimits())
    handle = (1 << HANDLE_BITS) - 1
    assert int(float(handle)) == handle, "whole in a double"
    assert sessions.open(LogIndex(5), OpenSession("me", 10.0, handle=handle)) == handle
    assert sessions.open(LogIndex(6), OpenSession("me", 10.0, handle=handle)) == handle, "asked for twice"
    assert [it.number for it in sessions] == [5]
    stranger, answer = sessions.admit(SessionCommand(5, 1, 0, Txn()))
    assert stranger is None
    assert isinstance(answer, Failure)
    session, _ = sessions.admit(SessionCommand(handle, 1, 0, Txn()))
    assert session is not None
    assert session.number == 5
    sessions.load(list(sessions))
    assert sessions.by_handle(5) is None
    assert sessions.by_handle(handle) is session
    sessions.close(LogIndex(5))
    assert sessions.by_handle(handle) is None


def test_a_handle_that_could_be_the_number_of_another_is_refused():
    assert isinstance(MachineSessions(MachineLimits()).open(LogIndex(5), OpenSession("me", 10.0, handle=6)), Failure)
