import pytest

from fdn.errors import (
    BadRequest,
    DeadlineExceeded,
    Error,
    NotFound,
    Overloaded,
    RemoteError,
    Unreachable,
    from_wire,
    to_wire,
)
from fdn.registry.resilience.resilient_caller import is_failure, may_retry


def remote(error: Error) -> Error:
    """The same, from the node that was asked."""
    return from_wire(to_wire(error, node="n2"))


def behind(error: Error) -> Error:
    """The same, from a node that the asked one has called."""
    return from_wire(to_wire(error, node="n3"))


@pytest.mark.parametrize(
    ("error", "any_method", "idempotent"),
    [
        (Unreachable("the link does not open"), True, True),
        (Unreachable("lost under way", maybe_carried_out=True), False, True),
        (remote(Unreachable("is stopping", not_begun=True)), True, True),
        (remote(Overloaded("mailbox full", mailbox_max=9)), True, True),
        (remote(Overloaded("not now")), True, True),
        (behind(Overloaded("what the handler itself called is overloaded")), False, True),
        (behind(Unreachable("what the handler itself called is stopping", not_begun=True)), False, True),
        (DeadlineExceeded("no answer"), False, True),
        (RemoteError("the handler raised"), False, False),
        (remote(NotFound("no such customer")), False, False),
        (Unreachable("the breaker is open", breaker="open"), False, False),
        (remote(Unreachable("a breaker over there", breaker="open")), False, True),
    ],
    ids=lambda value: value.message if isinstance(value, Error) else "",
)
def test_which_errors_are_retryable(error: Error, any_method: bool, idempotent: bool) -> None:
    assert may_retry(error, "n2", idempotent=False) is any_method
    assert may_retry(error, "n2", idempotent=True) is idempotent


def test_which_errors_count_against_the_service() -> None:
    assert all(is_failure(error) for error in (RemoteError(""), Unreachable(""), DeadlineExceeded(""), Overloaded("")))
    assert not any(is_failure(error) for error in (NotFound(""), BadRequest(""), ValueError()))
