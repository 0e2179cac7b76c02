from fdn.bench.durable_streams import ratios


def test_a_ratio_above_one_means_that_fdn_is_faster():
    ours = {"r1_per_s": 8, "r3_per_s": 6, "alone_r1_per_s": 4, "alone_r3_per_s": 1}
    assert ratios(ours, dict.fromkeys(ours, 2)) == {"ratio_r1": 4, "ratio_r3": 3, "alone_r1": 2, "alone_r3": 0.5}
    assert set(ratios(ours, None).values()) == {None}
