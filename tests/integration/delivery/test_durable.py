from tools.soaks.streams import tally


def test_the_tally_finds_each_broken_guarantee():
    found = tally(["a 1", "a 2", "a 3"], ["a 1", "a 1", "a 2"], ["a 1 1", "a 1 2", "a 1 1", "a 3 1"])
    wanted = {"lost": 2, "handled": 2, "handled_again": 2, "stored_twice": 1, "out_of_order": 1, "again_unmarked": 1}
    assert wanted.items() <= found.items()
    assert tally([], [], [], ["a 1 2", "a 2 2", "a 1 1"])["begun_stale"] == 1
