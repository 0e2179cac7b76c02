import io
import json
import os
import shlex
import subprocess
import sys

import numpy as np
import pytest

from fdn.cli.output import Printer, escape_unencodable
from fdn.cli.root import run


@pytest.fixture
def echo(world):
    world.add("n1", 7400)
    world.answers["echo"] = lambda me, payload: payload
    return world


@pytest.mark.parametrize(
    ("typed", "payload"),
    [
        ("region=eu cents=5", {"region": "eu", "cents": 5}),
        ("zip=01234 ok=true q=a=b e= h=12e4567", {"zip": "01234", "ok": True, "q": "a=b", "e": "", "h": "12e4567"}),
        ("""id='"5"' --count 1 tags:=[1]""", {"id": "5", "tags": [1]}),
        ("""'{"a": "b=c"}'""", {"a": "b=c"}),
        ("hello", "hello"),
        ("true", True),
        ("-5 --timeout 1s", -5),
        ("--json -1.5e3", -1500),
    ],
)
def test_a_payload_is_what_was_meant(echo, typed, payload):
    assert run(["request", "echo", *shlex.split(typed)]) == 0
    assert echo.asked[-1][2] == payload


@pytest.mark.parametrize(
    ("typed", "advice"),
    [
        ("2 3", "[2, 3]"),
        ("a=1 a=2", "twice"),
        ("a=[1", "JSON"),
        ("True", "JSON"),
        ("-x", " -- "),
        ("K\udcf6ln", "--bytes"),
    ],
)
def test_an_unclear_payload_gets_advice(echo, typed, advice, capsys):
    assert run(["request", "echo", *typed.split()]) == 2
    assert advice in capsys.readouterr().err


@pytest.mark.parametrize("value", [b"-----BEGIN KEY-----\nMIIB\n", b"K\xf6ln", b"a\0b", b"\x01\x02", b"- a\n"])
def test_a_value_comes_back_byte_for_byte(agreed, value, capsysbinary):
    assert run(["kv", "put", "odd", os.fsdecode(value)]) == 0
    capsysbinary.readouterr()
    assert run(["kv", "get", "odd"]) == 0
    assert capsysbinary.readouterr().out == value
    agreed.kv.delete("odd")


@pytest.mark.parametrize("encoding", ["ascii", "latin-1", "utf-8"])
def test_any_result_is_printed_as_json_in_any_encoding(echo, encoding, monkeypatch):
    echo.answers["echo"] = lambda me, payload: {(1, 2): "ö € 👩", None: float("nan"), "all": np.arange(2000)}
    stream = io.TextIOWrapper(io.BytesIO(), encoding)
    escape_unencodable(stream)
    monkeypatch.setattr(sys, "stdout", stream)
    assert run(["request", "echo"]) == 0
    assert json.loads(stream.buffer.getvalue()) == {"[1, 2]": "ö € 👩", "null": "NaN", "all": list(range(2000))}


def test_a_long_cell_is_whole_and_widens_only_its_row(capsys):
    Printer().emit([{"value": "x" * 5000, "n": 1}, {"value": "y", "n": 2}])
    assert capsys.readouterr().out.splitlines() == ["VALUE  N", "x" * 5000 + "  1", "y      2"]


def test_python_m_fdn_prints_on_an_ascii_terminal():
    env = os.environ | {"PYTHONIOENCODING": "ascii", "FDN_DATA_DIR": "/5€"}
    done = subprocess.run([sys.executable, "-m", "fdn", "config", "show"], env=env, capture_output=True, timeout=60)
    assert (done.returncode, b"/5\\u20ac" in done.stdout) == (0, True)
