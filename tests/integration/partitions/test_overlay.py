import random

import pytest

from fdn.services.log.records import apply_changes
from fdn.services.partitions.overlay import RowOverlay
from fdn.services.partitions.tenant import partition_of


class Rows(dict):
    rows_read = 0

    def scan(self, start, end, limit, reverse):
        rows = sorted(((key, value) for key, value in self.items() if start <= key < end), reverse=reverse)[:limit]
        self.rows_read += len(rows)
        return rows


@pytest.mark.parametrize("seed", range(5))
def test_reads_equal_a_plain_table_whenever_the_disk_takes_the_changes(seed):
    rng, stored, model, log, folded = random.Random(seed), Rows(), Rows(), [], 0
    overlay, keys = RowOverlay(stored), [f"{n:03}" for n in range(150)]
    for step in range(600):
        if (chance := rng.random()) < 0.4:
            log.append(
                {key: rng.choice((None, b"", b"%d" % step)) for key in rng.sample(keys, rng.choice((1, 5, 120)))}
            )
            overlay.apply(log[-1], len(log))
            apply_changes(model, log[-1])
        elif chance < 0.7 and folded < len(log):
            apply_changes(stored, log[folded])
            folded += 1
        elif chance < 0.8:
            overlay.release(folded)
        wanted = rng.choice(("", "050", "100")), rng.choice(keys), rng.randrange(12), rng.random() < 0.3
        assert overlay.scan(*wanted) == model.scan(*wanted)
        assert overlay.get(wanted[1]) == model.get(wanted[1])


def test_taking_from_the_head_of_a_queue_does_not_read_the_taken_rows_again():
    stored = Rows({f"{n:03}": b"x" for n in range(300)})
    overlay = RowOverlay(stored)
    for _ in range(300):
        overlay.apply({overlay.scan("", "~", 1)[0][0]: None}, 1)
    assert stored.rows_read <= 3 * 300


def test_ascending_absent_keys_cost_one_disk_lookup():
    stored, asked = Rows({"000": b"x", "999": b"y"}), []
    stored.get = lambda key: asked.append(key) or dict.get(stored, key)
    overlay = RowOverlay(stored)
    assert [overlay.get(f"{n:03}") for n in range(1, 1000)] == [None] * 998 + [b"y"]
    assert asked == ["001", "999"]


def test_a_key_keeps_its_partition():
    assert [partition_of(key) for key in ("", "bill", "cart/user-7", "größe")] == [0, 5, 2, 4]
