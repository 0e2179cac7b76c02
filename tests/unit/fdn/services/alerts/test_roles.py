from fdn.services.alerts.roles import succession


def test_the_role_decides_before_the_id_and_the_revision_not_at_all():
    assert succession({"a": b"\3", "b": b"\2\7", "c": b"\2\1", "d": b"\0", "e": b""}) == list("dbca")
