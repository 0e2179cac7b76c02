import pytest

from fdn.demo.indexer import Indexed
from fdn.demo.merged_index import MergedIndex
from fdn.demo.source import IndexEntry, index_source


def entry(path: str, source: bytes = b"x = 1\n") -> IndexEntry:
    return index_source(path, source)


@pytest.fixture
def ledger() -> MergedIndex:
    ledger = MergedIndex()
    for path, node, pid in (("a.py", "n1", 1), ("b.py", "n2", 2), ("c.py", "n2", 2)):
        ledger.record(Indexed(entry(path), node, pid))
    return ledger


def test_shares_by_node(ledger: MergedIndex):
    assert ledger.by_node() == {"n1": 1, "n2": 2}


def test_a_file_indexed_again_counts_once_and_for_its_new_node(ledger: MergedIndex):
    ledger.record(Indexed(entry("b.py"), "n1", 1))
    assert ledger.by_node() == {"n1": 2, "n2": 1}
    assert ledger.replies == 4
    assert ledger.counts_each_once(["a.py", "b.py", "c.py"])


def test_held_by_lists_the_files_of_a_process(ledger: MergedIndex):
    assert ledger.held_by(2) == ["b.py", "c.py"]
    assert ledger.held_by(7) == []


def test_complete_means_exactly_these_files(ledger: MergedIndex):
    assert ledger.is_complete(["c.py", "a.py", "b.py"])
    assert not ledger.is_complete(["a.py", "b.py", "c.py", "d.py"])
    assert not ledger.is_complete(["a.py", "b.py"])


def test_a_wrong_digest_does_not_agree_with_the_reference(ledger: MergedIndex):
    reference = {path: entry(path) for path in ("a.py", "b.py", "c.py")}
    assert ledger.agrees_with(reference)
    assert not ledger.agrees_with(reference | {"b.py": entry("b.py", b"y = 1\n")})


def test_the_shares_must_add_up(ledger: MergedIndex):
    digest = entry("a.py").digest
    assert ledger.agrees_with_shares([{"a.py": digest}, {"b.py": digest, "c.py": digest}])
    assert ledger.agrees_with_shares([{"a.py": digest, "b.py": digest}, {"b.py": digest, "c.py": digest}])
    assert not ledger.agrees_with_shares([{"a.py": digest}, {"b.py": digest}])
    assert not ledger.agrees_with_shares([{"a.py": digest, "b.py": "0"}, {"b.py": digest, "c.py": digest}])
