import itertools

import pytest

from fdn.coordination.founding.split_brain import describe_groups, new_cluster_id


def test_the_recovered_or_else_the_older_group_is_kept():
    recovered = [new_cluster_id(at, recovered=True) for at in (1.8e9 + 9, 1.8e9 + 8)]
    ids = [*recovered, "7c1d00aa55ee0042", new_cluster_id(1.8e9), new_cluster_id(1.8e9 + 1)]
    for kept, other in itertools.combinations(ids, 2):
        assert f"to keep {kept}, restart b, c, d, e and 2 more:" in describe_groups({other: "bcdefg", kept: "a"})


@pytest.mark.parametrize(("restored_at", "kept"), [(100, "recovered"), (300, "restored")])
def test_the_group_that_an_operator_has_restored_or_recovered_last_is_kept(restored_at, kept):
    ids = {"old": new_cluster_id(0), "restored": new_cluster_id(50), "recovered": new_cluster_id(200, recovered=True)}
    advice = describe_groups({id: [name] for name, id in ids.items()}, {ids["restored"]: restored_at})
    assert f"to keep {ids[kept]}," in advice


def test_the_advice_begins_with_the_remedy_for_an_older_group_of_stateless_nodes():
    old, new = new_cluster_id(0), new_cluster_id(50)
    advice = describe_groups({old: ["robot"], new: ["backend"]})
    assert advice.index(f"if only stateless nodes remain of {old}, restart only those") < advice.index("data_dir")
