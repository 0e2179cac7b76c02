"""A user's text can neither control a terminal nor forge a line, in a log or in a command's output."""

import io
import json
import logging
import sys

import pytest

import fdn
from fdn.cli.exit_codes import report
from fdn.cli.output import Output, Printer, note, write_raw
from fdn.hosting.log_format import LineFormatter

TEXT = "bob\x1b[2J\x9b\u202e\r\nforged"


def logged(**fields):
    print(LineFormatter(is_json=False, is_colored=False).format(logging.makeLogRecord({"name": "shop", **fields})))


@pytest.mark.parametrize(
    "show",
    [
        lambda: logged(exc_info=(ValueError, ValueError(TEXT), None)),
        lambda: logged(exc_text=TEXT),
        lambda: note(TEXT),
        lambda: report(fdn.RemoteError(TEXT, hint=TEXT, remote_traceback=TEXT), as_json=False),
        lambda: Printer(Output.JSON).emit([TEXT]),
    ],
)
def test_text_stays_text(show, capsys):
    show()
    shown = "".join(capsys.readouterr())
    assert "forged" in shown
    assert all(line.isprintable() and not line.startswith("forged") for line in shown.split("\n"))


def test_json_keeps_the_value():
    Printer(Output.JSON, stream=(stream := io.StringIO())).emit([TEXT])
    assert json.loads(stream.getvalue()) == [TEXT]


@pytest.mark.parametrize("value", [TEXT, TEXT.encode()])
def test_a_raw_value_is_exact_in_a_pipe_and_harmless_on_a_terminal(value, capsysbinary, monkeypatch):
    write_raw(value)
    assert capsysbinary.readouterr().out == TEXT.encode()
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    write_raw(value)
    assert capsysbinary.readouterr().out.decode() == "bob\ufffd[2J\ufffd\ufffd\nforged"
