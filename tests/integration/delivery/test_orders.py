from tools.soaks.orders import tally


def test_the_soak_counts_an_order_without_a_bill_as_lost():
    found = tally({1, 2, 3}, "1 1\n2 1\n2 2\n9 1\n3")
    assert found == {"placed": 3, "billed": 2, "lost": 1, "redelivered": 1, "duplicates": 1}
