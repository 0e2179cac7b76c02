import sys

from tools.sim.weight import weight


def test_shared_objects_count_once_and_program_code_does_not_count():
    text = "x" * 1000
    one, other = [text], (text, 3.5)
    alone = sys.getsizeof(one) + sys.getsizeof(text)
    assert weight([one]) == alone
    assert weight([one, other]) == alone + sys.getsizeof(other) + sys.getsizeof(3.5)
    assert weight([sys, weight]) == 0
