"""The bridge's descriptions, key files, bodies and topics."""

from pathlib import Path

import pytest
import zmq.auth
from hypothesis import given
from hypothesis import strategies as st
from zmq.utils import z85

from fdn.bridge.bodies import BODIES, pattern_of, subject_of, topic_of, truncated_subject
from fdn.bridge.curve import ProgramKeys, read_keys
from fdn.bridge.options import KINDS, parse_socket, read_sockets
from fdn.bridge.state_requests import REQUESTS
from fdn.cli.root import run
from fdn.errors import ConfigError, Conflict
from fdn.messages.subject_matching import PatternTrie, valid_pattern, valid_subject

KEY = "rq:rM>}U?@Lns47E1%kR.o@n%Fc=msL/@{H8]y#7"


@pytest.mark.parametrize(
    "line",
    ["REQ: Bind = LocalHost:5555 , call='greet' # a note", "--req\tbind=tcp://127.0.0.1:5555/;call=greet body=RAW"],
)
def test_spellings_of_one_socket(line):
    assert parse_socket(line, "") == parse_socket("req bind=5555 call=greet", "")


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("pair bind=1", "none of req, dealer"),
        ("req call=a", "give bind=ADDRESS"),
        ("req tcp://127.0.0.1:1", "such as bind=ADDRESS"),
        ("req bind=1 cal=a", "did you mean call="),
        ("req bind=1 call= body=text", "not the name"),
        ("req bind=1 call=a call=b", "twice"),
        ("req connect=1,2,1", "twice"),
        ("tunnel bind=1", "call= or serve="),
        ("tunnel connect=1 call=a", "connect= has no effect"),
        ("tunnel bind=1 call=a secret=a keys=b", "secret= has no effect"),
        ("req bind=1 limit=0", "from 1"),
        ("req bind=inproc://a", "none of PORT"),
        ("req connect=tcp://*:1", "wildcard"),
        ("req bind=1 secret=a", "CURVE needs"),
        ("req bind=1 keys=a", "CURVE needs"),
        ("rep bind=1", "serve= or work="),
        ("rep bind=1 serve=a work=b", "work= has no effect"),
        ("router bind=1 serve=a", "late replies"),
        ("router bind=1 serve=a envelope=empty", "late replies"),
        ("sub bind=1 subscribe=dev/#", "a wildcard of MQTT"),
        ("router connect=1 serve=a concurrency=2", "envelope=id"),
        ("pull bind=1 subscribe=a", "queue="),
        ("sub bind=1 heartbeat=1s", "heartbeat= has no effect"),
        ("sub bind=1 subscribe=a*", "not a subject"),
    ],
)
def test_a_mistake_is_named_with_its_line(tmp_path, line, cause):
    (tmp_path / "sockets").write_text(f"# sockets\r\n\r\n{line}\r\n", encoding="utf-8-sig")
    with pytest.raises(ConfigError, match=f"sockets:3: .*{cause}"):
        read_sockets(tmp_path / "sockets")


@pytest.mark.parametrize("host", ["*", "0.0.0.0", "[::]", "eth0"])
@pytest.mark.parametrize("kind", ["--req", "--tunnel"])
def test_an_open_address_needs_curve(kind, host, capsys, tmp_path):
    arguments = [
        "bridge",
        kind,
        f"call=a bind=0,tcp://{host}:0",
        "--join",
        f"ipc://{tmp_path}/none",
        "--timeout",
        "10ms",
    ]
    assert run(arguments) == ConfigError.code
    assert "--insecure" in capsys.readouterr().err


def test_the_loopback_interface_needs_no_curve(capsys):
    assert run(["bridge", "--req", "call=a bind=tcp://lo:0,tcp://eth0:0"]) == ConfigError.code
    assert "every host that reaches tcp://eth0:0" in capsys.readouterr().err


@pytest.mark.parametrize("line", [KEY, f' "{KEY}", # camera', z85.decode(KEY).hex().upper(), f'public-key="{KEY}"'])
def test_spellings_of_one_key(tmp_path, line):
    (tmp_path / "keys").write_text(f"\ufeff# {KEY[::-1]}\r\n{line}\r\n")
    assert read_keys(tmp_path / "keys") == [z85.decode(KEY)]


def test_a_certificate_gives_the_right_key_and_keeps_its_secret(tmp_path):
    public, secret = map(Path, zmq.auth.create_certificates(tmp_path, "a", {"name": "camera"}))
    secret.chmod(0o644)
    with pytest.raises(ConfigError, match="chmod"):
        ProgramKeys(secret, public)
    secret.chmod(0o600)
    assert [ProgramKeys(secret, public).public] == read_keys(public) == read_keys(secret)
    with pytest.raises(ConfigError, match="no secret-key"):
        ProgramKeys(public, public)
    secret.write_text(KEY[1:])
    with pytest.raises(ConfigError, match=":1: ") as raised:
        ProgramKeys(secret, public)
    assert KEY[1:] not in str(raised.value)


@given(st.binary(max_size=20) | st.text(".%a *>é\xa025", max_size=20).map(str.encode), st.integers(0, 20))
def test_each_topic_has_a_subject_that_its_prefixes_cover(topic, length):
    subject = subject_of(topic)
    assert topic_of(subject) == topic
    if not topic.startswith(b"fdn"):
        patterns = PatternTrie()
        patterns.add(pattern_of(topic[:length], ">"), True)
        assert patterns.matching(valid_subject(subject))


@pytest.mark.parametrize(
    ("prefix", "scope", "pattern"),
    [
        (b"a.b.", ">", "a.b.>"),
        (b"a.b 1.5", ">", "a.>"),
        (b"", "a.*.c", "a.*.c"),
        (b"a.b.", "a.*.c", "a.b.c"),
        (b"b.", "a.>", ""),
        (b"a.", "*", ""),
        (b"1.5", "a", "a"),
    ],
)
def test_a_prefix_narrows_the_sockets_pattern(prefix, scope, pattern):
    assert pattern_of(prefix, scope) == pattern


@pytest.mark.parametrize("body", BODIES.values(), ids=BODIES)
def test_an_error_survives_each_format(body):
    with pytest.raises(Conflict, match="sold out"):
        body.read_reply(body.write_error(Conflict("sold out")))


def test_the_reference_lists_each_option_and_request():
    page = (Path(__file__).parents[4] / "docs/reference/bridge.md").read_text()
    options = {word for uses in KINDS.values() for pair in uses.items() for word in " ".join(pair).split()}
    assert [it for it in (*options, *map(" ".join, REQUESTS.items())) if f"`{it}`" not in page] == []


@pytest.mark.parametrize("scope", [">", "*.*." + "c" * 200 + ".>"], ids=["all", "long"])
@pytest.mark.parametrize("token", [b"a.", b"a" * 100 + b".", b"\xff."])
@pytest.mark.parametrize("length", [254, 255, 256, 257, 300, 2000])
def test_a_long_prefix_has_a_valid_pattern_that_covers_its_topics(scope, token, length):
    topic = token * 2000
    if pattern := pattern_of(topic[:length], scope):
        valid_pattern(pattern)
    patterns = PatternTrie()
    patterns.add(pattern_of(topic[:length], ">"), True)
    assert patterns.matching(truncated_subject(topic)[0])


def test_a_deeply_nested_message_that_resembles_an_extension_type_is_written():
    frame = b"\x81\xa1a" * 600 + b"\x92\1\xc4\1x"
    assert BODIES["msgpack"].write(BODIES["msgpack"].read([frame])) == [frame]


def test_a_prefix_with_a_wildcard_of_mqtt_selects_a_wider_pattern():
    assert pattern_of(b"chat.#.a/+.b.", ">") == "chat.*.*.b.>"
