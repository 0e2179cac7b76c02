from unittest.mock import Mock

from fdn.services.log.catalog import LogCatalog
from fdn.services.log.records import LogMetadata


def test_a_late_row_does_not_revive_a_deleted_stream():
    catalog = LogCatalog(Mock(), on_row := Mock(), Mock())
    catalog.learn([LogMetadata("s", version=3)], 2)
    catalog.learn([LogMetadata("s", "u", 2)], 1)
    assert (catalog.metadata("s").uid, catalog.serial, on_row.call_count) == ("", 2, 1)


def test_subjects_follow_the_routes():
    catalog = LogCatalog(Mock(), Mock(), Mock())
    catalog.route("a", ("a.>",))
    catalog.route("b", ("ab.x", "*"))
    assert [catalog.overlapping(it) for it in ("*.x", "a.x", "c", "c.d")] == [["a", "b"], ["a"], ["b"], []]
    assert catalog.stream_of("a.x") == "a"
    catalog.route("a", ())
    assert catalog.stream_of("a.x") == ""
