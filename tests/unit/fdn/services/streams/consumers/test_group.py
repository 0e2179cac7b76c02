import random

import pytest

from fdn.services.streams.consumers.durable_group import DurableGroup, GroupPosition, UnackedEvent


@pytest.mark.parametrize("seed", range(10))
def test_each_event_is_finished_once_and_in_key_order_despite_failures_and_restores(seed):
    rng, state, disk = random.Random(seed), DurableGroup(GroupPosition(">"), (), 0), {}
    keys = {sequence: rng.choice([b"", b"a", b"b"]) for sequence in range(1, 150)}
    unread, out, done, due = list(keys), [], [], {}
    for now in range(2000):
        if unread:
            state.admit(UnackedEvent(unread[0], keys[unread.pop(0)], 10))
        runs = state.take(consumer := rng.choice("xyz"), now, count := rng.randrange(5), 30, now)
        assert sum(map(len, runs)) <= min(3, count)
        out += [(consumer, now, [it.sequence for it in run]) for run in runs]
        if out and rng.random() < 0.6:
            consumer, pull, run = out.pop(rng.randrange(len(out)))
            first, *rest = [state.holding(consumer, each, pull) for each in run]
            assert pull >= due.get(run[0], 0)
            if rng.random() < 0.7:
                state.remove(first)
                done.append(run[0])
                out += [(consumer, pull, run[1:])] * bool(rest)
            else:
                due[run[0]] = now + 7
                state.release(first, now + 7)
                list(map(state.give_back, rest))
        disk |= state.changed_shards(0)
        if rng.random() < 0.05:
            state = DurableGroup(state.position, filter(None, disk.values()), 0)
    assert (sorted(done), state.size, any(disk.values())) == (list(keys), 0, False)
    for key in (b"a", b"b"):
        assert [it for it in done if keys[it] == key] == [it for it in keys if keys[it] == key]
