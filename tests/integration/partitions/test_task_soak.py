from tools.soaks.tasks import resumptions, tally


def test_the_tally_finds_lost_tasks_invented_results_and_second_results():
    handled = ["good g 1", "twice t1 1", "twice t2 2", "invented i 1", "missing m 1"]
    final = {"good": "g", "twice": "t2", "invented": "other"}
    found = tally(["good 0", "twice 0", "invented 0", "missing 0"], handled, ["good g 2", "twice t1 2"], final)
    assert (found["lost"], found["two_results"], found["ran_again"]) == (2, 1, 1)


def test_only_runs_that_a_kill_interrupts_count_as_resumed():
    begun = ["a 1 n1 9.5", "a 2 n2 11.5", "b 3 n1 9.0", "b 4 n2 12.0", "c 5 n2 9.9", "c 6 n3 14.0"]
    assert resumptions(begun, ["b 3 9.6"], [("n1", 10.0)]) == [1.5]
