from tools.soaks.tasks import out_of_order, resumptions, tally


def test_the_tally_finds_lost_tasks_invented_results_and_second_results():
    handled = ["good g 1", "twice t1 1", "twice t2 2", "invented i 1", "missing m 1"]
    final = {"good": "g", "twice": "t2", "invented": "other"}
    found = tally(["good 0", "twice 0", "invented 0", "missing 0"], handled, ["good g 2", "twice t1 2"], final)
    assert (found["lost"], found["two_results"], found["ran_again"]) == (2, 1, 1)


def test_only_runs_that_a_kill_interrupts_count_as_resumed():
    begun = ["a 1 n1 9.5", "a 2 n2 11.5", "b 3 n1 9.0", "b 4 n2 12.0", "c 5 n2 9.9", "c 6 n3 14.0"]
    assert resumptions(begun, ["b 3 9.6"], [("n1", 10.0)]) == [1.5]


def test_a_repeated_run_is_in_order_and_an_overtaken_one_is_not():
    assert out_of_order(["ann 1", "bob 9", "ann 1", "ann 5", "ann 3", "ann 6"]) == 1
