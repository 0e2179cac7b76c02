import json

import msgspec
import pytest

from fdn.cli.root import run
from fdn.messages.payloads import validation_error
from tests.unit.fdn.cli.fakes import FakeCluster


def test_request_is_the_short_form_of_service_call(world: FakeCluster, capsys: pytest.CaptureFixture[str]) -> None:
    world.add("n1", 7400)
    world.answers["who@n1"] = lambda me, payload: me["name"]
    assert run(["request", "who@n1"]) == 0
    assert json.loads(capsys.readouterr().out) == "n1"


def test_a_number_in_a_text_field_gets_advice_that_works(world, capsys):
    def ship(me, payload):
        try:
            return msgspec.convert(payload, msgspec.defstruct("Order", [("zip", str)])).zip
        except msgspec.ValidationError as error:
            raise validation_error(error) from None

    world.add("n1", 7400)
    world.answers["ship"] = ship
    assert run(["request", "ship", "zip=12345"]) != 0
    assert """zip='"12345"'""" in capsys.readouterr().err
    assert run(["request", "ship", 'zip="12345"']) == 0
