"""Each command reads text as people save it, and refuses endless input."""

import io
import itertools
import os
import re
from pathlib import Path

import click
import pytest

from fdn.cli import input_files
from fdn.cli.call_payloads import items_of, read_body
from fdn.cli.root import run
from fdn.services.tasks.commands.argument_lines import read_argument_lines


def calls(content: bytes, takes_text: bool = False):
    notes: list[str] = []
    return [*read_argument_lines(io.BytesIO(content), "list", takes_text, notes.append)], notes


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_each_reader_takes_each_saved_form(encoding, tmp_path):
    path = tmp_path / "saved"
    for end, last in itertools.product(("\n", "\r\n", "\r", "\r\r\n"), ("", "\r\n", "\r\n\x1a")):
        path.write_bytes(f'["Ada", 1]{end}"José €"{last}'.encode(encoding))
        assert calls(path.read_bytes()) == ([["Ada", 1], ["José €"]], [])
        assert [*items_of(str(path))] == [["Ada", 1], "José €"]
        path.write_bytes(f'{{{end}"name": "José"{end}}}{last}'.encode(encoding))
        assert read_body(f"@{path}") == {"name": "José"}


@pytest.mark.parametrize(
    ("content", "expected", "noted"),
    [
        (
            b'"Smith, J"\n"5"" disk"\n"[""a"", 2]"\n"C:\\dir, x"\n',
            [["Smith, J"], ['5" disk'], ["a", 2], ["C:\\dir, x"]],
            "",
        ),
        (b'"C:\\temp\\new, old"\n"C:\\\\temp"\n', [["C:\\temp\\new, old"], ["C:\\temp"]], ""),
        ("上海\nਪੰਜਾਬ".encode(), [["上海"], ["ਪੰਜਾਬ"]], ""),
        (b'"Hi" she said\n5" disk\n', [['"Hi" she said'], ['5" disk']], ""),
        (b"\xef\xbb\xbfa\n\xef\xbb\xbfb\n", [["a"], ["b"]], ""),
        (b"sep=;\na\n;;\n\t\t\n", [["a"]], "line 1 is a spreadsheet's row"),
        (b"a;1\nb;2\n", [["a;1"], ["b;2"]], "each line has ';'"),
        (b'"[1, 2]"\n', [["[1, 2]"]], "line 1 is in quotes"),
        (b"", [], ""),
    ],
)
def test_a_spreadsheets_cells_are_read_or_noted(content, expected, noted):
    found, notes = calls(content)
    assert found == expected
    assert noted in notes[0] if noted else not notes


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"a\n[1,\n", "is not JSON"),
        (b"a\n[18446744073709551616]\n", "cannot be sent"),
        (b'a\n"\\ud800"\n', "cannot be sent"),
        (b'a\n"two\nlines"\n', "closing quote"),
    ],
)
def test_a_bad_line_is_named(content, reason):
    with pytest.raises(click.UsageError, match=f"^line 2 of list.*{reason}"):
        calls(content)


@pytest.mark.parametrize(
    ("encoding", "line"),
    [("cp1250", 2), ("utf-16", 1), ("utf-16-le", 1), ("utf-16-be", 1), ("utf-32", 1), ("utf-32-be", 1)],
)
@pytest.mark.parametrize(
    "words",
    [
        "kv txn -",
        "config set app.key=-",
        "request echo @saved",
        "pub subject -",
        "pub subject --items saved",
        "debug frames @saved",
        "config validate saved",
    ],
)
def test_another_encoding_is_refused_with_file_line_and_remedy(words, encoding, line, world, monkeypatch, capsys):
    world.add("n1", 7400)
    content = '1\r\n"Łukasz"\r\n'.encode(encoding)
    Path("saved").write_bytes(content)
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(content)))
    assert run(words.split()) == 2
    name = "saved" if "saved" in words else "standard input"
    assert f"{name}:{line}: not UTF-8 text; save the file as UTF-8" in capsys.readouterr().err


@pytest.mark.parametrize("bad", [b'"K\xf6ln"', b"[1,"])
def test_a_file_with_a_bad_line_yields_no_item(bad, tmp_path):
    (tmp_path / "items").write_bytes(b"1\n" * 899 + bad)
    with pytest.raises(click.UsageError, match="900"):
        next(items_of(str(tmp_path / "items")))


def test_an_item_is_read_before_its_pipe_ends():
    reading, writing = os.pipe()
    with open(reading, "rb") as source, open(writing, "wb", buffering=0) as sink:
        sink.write(b"1\n")
        assert next(input_files.lines_of(source, "the pipe")) == (1, "1")
        assert not source.closed


class Endless(io.RawIOBase):
    def readable(self):
        return True

    def readinto(self, buffer):
        buffer[:] = b"1" * len(buffer)
        return len(buffer)


@pytest.mark.parametrize(
    "words",
    [
        "kv put key -",
        "kv txn -",
        "queue put jobs -",
        "quorum put name key - --replicas n1",
        "config set app.key -",
        "request echo -",
        "pub subject -",
        "pub subject --items -",
        "debug frames -",
        "task submit echo --file -",
        "task submit-many echo group -",
    ],
)
def test_endless_input_is_refused(words, world, monkeypatch, capsys):
    world.add("n1", 7400)
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BufferedReader(Endless())))
    sizes = itertools.count(step=2**28)  # each piece counts as 256 MiB, so that the test writes no gigabytes
    monkeypatch.setattr("tempfile.SpooledTemporaryFile.tell", lambda self: next(sizes))
    assert run(words.split()) == 2
    assert re.search(r" than (64|2)(\.0)? ?[MG]iB", capsys.readouterr().err)


def test_a_restore_stops_at_the_first_bytes_of_endless_input(world, monkeypatch, capsys):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BufferedReader(Endless())))
    assert run(["restore", "-"])
    assert "standard input is no backup" in capsys.readouterr().err
