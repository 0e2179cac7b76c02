"""The rows of tasks, workflows and actors that earlier releases have stored keep their meaning."""

import datetime
import zlib

import msgspec
import pytest

from fdn.services.actors.call_deduplication import KeptReplies
from fdn.services.actors.messages import ActorCall, KeptReply, pack
from fdn.services.actors.settings import ActorSettings
from fdn.services.actors.state_codec import LoadedState, StateCodec
from fdn.services.tasks.decisions.submitted_options import differing_options
from fdn.services.tasks.face.retries import stored_values
from fdn.services.tasks.records import QueuePolicy, TaskRecord, stamp_of
from fdn.services.tasks.requests import NewTask
from fdn.services.workflows.steps import step_signature

NOW = 1.8e9


@pytest.mark.parametrize(
    ("options", "ignored"),
    [({"after_s": 60}, ""), ({"after_s": 600}, "start"), ({"after_s": 60, "priority": 5}, "priority=")],
)
def test_a_record_without_options_tells_a_duplicate_from_another_submission(options, ignored):
    known = TaskRecord("a", "scheduled", stamp_of(NOW + 60), 0, b"", None, b"", NOW)
    lost = differing_options(known, NewTask("a", **options), QueuePolicy(), NOW + 10)
    assert (known.options, lost) == (None, ignored.split())


def test_a_retry_without_a_parameter_list_skips_the_value_of_a_removed_parameter():
    values = stored_values(step_signature("send", lambda to: None), msgspec.msgpack.encode({"to": "b", "gone": 1}))
    assert {name: msgspec.msgpack.decode(it) for name, it in values.items()} == {"to": "b"}


def test_the_notes_of_a_former_state_are_ignored():
    codec = StateCodec(dict, 1, {})
    state, notes = codec.save("a/b", LoadedState({"day": datetime.date(2026, 1, 1)}))
    assert codec.load("a/b", state, 1, notes).value == {"day": datetime.date(2026, 1, 1)}
    assert codec.load("a/b", pack({"day": "2026-01-02"}), 1, notes).value == {"day": "2026-01-02"}


def test_a_reply_that_was_kept_under_a_digest_with_marks_answers_its_duplicate():
    call, arguments = ActorCall("ann", id="once"), {"change": b"\x81\xdb\x00\x00\x00\x01a\x01"}
    replies, with_marks = KeptReplies("account/ann", ActorSettings()), zlib.crc32(pack(("pay", arguments)))
    assert replies.digest_of(call, "pay", arguments) != with_marks
    replies.load({"once": KeptReply(0, with_marks, NOW + 10, b"paid")}, NOW)
    assert replies.find(call, replies.digest_of(call, "pay", arguments), {}, NOW) == b"paid"
