import sys

from tools.sim.weight import weight


def test_what_is_shared_counts_once_and_the_program_does_not():
    text = "x" * 1000
    one, other = [text], (text, 3.5)
    alone = sys.getsizeof(one) + sys.getsizeof(text)
    assert weight([one]) == alone
    assert weight([one, other]) == alone + sys.getsizeof(other) + sys.getsizeof(3.5)
    assert weight([sys, weight]) == 0
