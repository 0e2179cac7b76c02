from fdn.runtime.diagnostics.journal import Journal
from fdn.services.journal.journal_file import JournalFile


def run(path, now, *texts):
    journal = Journal(3, lambda: now)
    file = JournalFile(path, journal)
    file.load()
    for text in texts:
        journal.write("member", "n1", text)
        file.save()
    return "".join(entry.text for entry in journal.entries())


def test_the_file_is_bounded_and_survives_damage_and_a_clock_that_went_back(tmp_path):
    path = tmp_path / "journal"
    run(path, 100.0, *"abcdefghi")
    assert len(path.read_bytes().splitlines()) <= 6
    path.write_bytes(path.read_bytes()[:-5])
    assert run(path, 50.0, "x") == run(path, 50.0) == "ghx"


def test_the_starts_and_stops_that_a_release_has_stored_get_their_events(tmp_path):
    (path := tmp_path / "journal").write_text(
        '{"at":1,"hlc":1,"kind":"deployment","subject":"n1","text":"n1 started: fdn 0.3.0, code 0a, settings 0b"}\n'
        '{"at":2,"hlc":2,"kind":"member","subject":"n2","text":"n2 died"}\n'
        '{"at":3,"hlc":3,"kind":"member","subject":"n1","text":"n1 left"}\n'
    )
    JournalFile(path, journal := Journal(3, lambda: 4.0)).load()
    assert [it.event for it in journal.entries()] == ["started", "", "left"]
    assert journal.entries()[0].versions == {"fdn": "0.3.0", "code": "0a", "settings": "0b"}


def test_a_failing_disk_is_reported_once(tmp_path, caplog):
    assert run(tmp_path / "missing" / "journal", 1.0, *"ab") == "ab"
    assert caplog.text.count("cannot be written") == 1
