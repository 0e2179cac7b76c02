import msgspec
import pytest

import fdn
from fdn.runtime.links.greeter import Greeter, fingerprint
from fdn.transports.channel import Channel
from fdn.transports.wire.handshake import LANES_MAX, Hello, Identity, Refused, RefusedCode, Role, Welcome

ME = Identity("n1-1", "n1", (1, 0), {"data": "tcp://127.0.0.1:1"})


def greeter(**settings: object) -> Greeter:
    return Greeter("fdn", ME, "abc", (100, 2000), **settings)  # type: ignore[arg-type]


def hello(**changes: object) -> Hello:
    said = Hello((1, 1), "fdn", Identity("n2-1", "n2"), "data", 7, release=fdn.__version__)
    return msgspec.structs.replace(said, **changes)


def test_the_hello_carries_identity_channel_and_lane():
    said = greeter().hello(Channel.GOSSIP, 9)
    assert said == Hello((1, 1), "fdn", ME, "gossip", 9, Role.NODE, fingerprint="abc", release=fdn.__version__)
    assert greeter().hello(Channel.DATA, 9, 3).lane == 3


def test_a_good_hello_is_welcome():
    welcome = Welcome(1, "fdn", ME, 7, (100, 2000), fingerprint="abc", lanes=LANES_MAX, release=fdn.__version__)
    assert greeter().reply_to(hello(), Channel.DATA) == welcome
    gossip = greeter().reply_to(hello(channel="gossip"), Channel.GOSSIP)
    assert isinstance(gossip, Welcome)
    assert gossip.lanes == 1
    assert isinstance(greeter().reply_to(hello(role=Role.CLIENT), Channel.DATA), Welcome)
    assert isinstance(greeter().reply_to(hello(versions=(0, 99)), Channel.DATA), Welcome)


@pytest.mark.parametrize(
    ("changes", "code", "both"),
    [
        ({"versions": (2, 3)}, RefusedCode.NO_COMMON_VERSION, ("1 to 1", "2 to 3")),
        ({"versions": (0, 0)}, RefusedCode.NO_COMMON_VERSION, ("1 to 1", "0 to 0")),
        ({"cluster": "west"}, RefusedCode.WRONG_CLUSTER, ("'fdn'", "'west'")),
        ({"channel": "events"}, RefusedCode.WRONG_CHANNEL, ("data", "'events'")),
        ({"channel": "nonsense"}, RefusedCode.WRONG_CHANNEL, ("data", "'nonsense'")),
    ],
)
def test_a_refusal_names_both_sides(changes: dict[str, object], code: RefusedCode, both: tuple[str, str]):
    answer = greeter().reply_to(hello(**changes), Channel.DATA)
    assert isinstance(answer, Refused)
    assert answer.code == code
    for side in (*both, "'n1'", "'n2'"):
        assert side in answer.reason


def test_a_custom_rejection_is_checked_last():
    objection = Refused(RefusedCode.LEAVING, "not now", retry=True)
    asked: list[Hello] = []

    def object_to(said: Hello) -> Refused:
        asked.append(said)
        return objection

    made = greeter(check_hello=object_to)
    assert made.reply_to(hello(), Channel.DATA) is objection
    assert made.reply_to(hello(cluster="west"), Channel.DATA) is not objection
    assert len(asked) == 1


def test_later_greetings_carry_the_new_incarnation():
    made = greeter()
    risen = msgspec.structs.replace(ME, incarnation=(1, 5))
    made.set_identity(risen)
    assert made.hello(Channel.DATA, 1).identity == risen
    assert made.reply_to(hello(), Channel.DATA).identity == risen  # type: ignore[union-attr]


def test_fingerprints():
    assert fingerprint({"a": 1, "b": "x"}) == fingerprint({"b": "x", "a": 1})
    assert fingerprint({"a": 1}) != fingerprint({"a": 2})
    assert len(fingerprint({})) == 16


@pytest.mark.parametrize(
    ("changes", "confirmed", "is_welcome"),
    [
        ({"release": ""}, "", False),
        ({"release": "", "features": ("handover",)}, "0.6.0", True),
        ({"release": "", "features": ("handover",)}, "0.7.0", False),
        ({"release": "0.10.0"}, "0.7.0", True),
        ({"release": "", "role": Role.CLIENT}, "0.7.0", True),
    ],
)
def test_a_node_needs_the_last_release_and_the_confirmed_version(changes, confirmed, is_welcome):
    listener = greeter()
    listener.confirmed = confirmed
    assert isinstance(listener.reply_to(hello(**changes), Channel.DATA), Welcome) == is_welcome
