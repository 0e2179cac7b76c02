"""The checks of the recorded history find planted violations."""

import pytest

from tests.hosts.cluster import record_of
from tests.hosts.safety import violations

PUT_A, PUT_B = ({"kind": "put", "key": "x", "input": value} for value in "ab")
GET_A, GET_B = ({"kind": "get", "key": "x", "output": value} for value in "ab")
UNANSWERED_B = PUT_B | {"kind": "invoked", "op": "put"}


@pytest.mark.parametrize(
    ("lines", "found"),
    [
        ([PUT_A, PUT_B, GET_A], "not linearizable"),
        ([PUT_A, UNANSWERED_B, GET_A, GET_B, GET_A], "not linearizable"),
        ([{"kind": "number", "output": number} for number in (1, 2, 2)], "given twice"),
        ([{"kind": "number", "output": number} for number in (1, 3, 2)], "went back"),
        ([{"kind": "holds", "lock": "a", "token": token} for token in (1, 2, 1)], "held twice"),
        ([{"kind": "holds", "lock": "a", "token": 1, "host": host} for host in ("n1", "n2")], "held twice"),
        ([{"kind": "received", "how": "cast", "began": sent} for sent in (1, 3, 2)], "behind a newer one"),
    ],
)
def test_the_last_record_breaks_a_guarantee(lines, found):
    records = [record_of(**{"host": "n1", "at": at} | line) for at, line in enumerate(lines)]
    assert not violations(records[:-1])
    assert found in violations(records)[0]
