from fdn.runtime.diagnostics.journal import Journal


def test_a_flood_displaces_only_its_own_kind():
    journal = Journal(2, lambda: 5.0)
    journal.write("member", "n1", "died \udc80" * 100)
    for number in range(50):
        journal.write("service", f"s{number}", "up")
    first, *rest = journal.entries()
    assert (len(first.text.encode()), [entry.subject for entry in rest]) == (300, ["s48", "s49"])
    assert journal.entries(first.hlc) == rest


def test_only_a_direct_repeat_of_a_key_is_ignored():
    journal = Journal(9, lambda: 5.0)
    for key in "aaba":
        journal.write("config", "release", key, key=key)
    assert [entry.text for entry in journal.entries()] == list("aba")
