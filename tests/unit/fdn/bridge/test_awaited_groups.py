"""The groups for which a PUSH waits."""

from fdn.bridge.receivers import AwaitedGroups


def waits_s(groups, counts_at, seconds):
    """Return the seconds for which a PUSH waits, with a limit of 60 s for each group."""
    waited_s = 0
    for now in seconds:
        absent = groups.absent(counts_at(now), now)
        waited_s += absent != groups.give_up(now - 60)
    return waited_s


def test_groups_with_ever_new_names_do_not_stop_a_push():
    assert waits_s(AwaitedGroups([]), lambda now: {"": 1, f"worker{now // 10}": 1}, range(3600)) == 70


def test_a_group_that_has_returned_is_awaited_again():
    groups = AwaitedGroups(["retired", "late"])
    assert waits_s(groups, lambda _: {"": 1}, range(100)) == 60
    assert waits_s(groups, lambda now: {"": 1} if 110 <= now < 115 else {"late": 1}, range(100, 200)) == 5
