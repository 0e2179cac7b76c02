"""Models whose aliases collide with names, and validators that read `model_fields_set`."""

import uuid
from typing import Any

import pydantic
import pytest

from fdn.errors import BadRequest
from fdn.messages.kv_codec import encode_kv_value
from fdn.messages.payloads import decode, decoder_for, encode


class Renamed(pydantic.BaseModel):
    id: int = pydantic.Field(0, validation_alias="key")
    key: int = pydantic.Field(0, validation_alias="token")


class Mirrored(pydantic.BaseModel, validate_by_name=True):
    title: str = pydantic.Field("", validation_alias=pydantic.AliasChoices("name", "label"))
    name: str = ""


class Swapped(pydantic.BaseModel):
    a: int = pydantic.Field(validation_alias="b")
    b: int = pydantic.Field(validation_alias="a")


class Patch(pydantic.BaseModel):
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)
    note: str = pydantic.Field("", validation_alias="Note")
    parent: "Patch | None" = None
    _seen: Any = None

    @pydantic.model_validator(mode="after")
    def look(self):
        self._seen = (sorted(self.model_fields_set), self.id)
        return self


class Order(pydantic.BaseModel, defer_build=True):
    options: dict[str, str] = {"type": "model"}
    type: list[Patch]
    default: Renamed = pydantic.Field(default_factory=Renamed)


def there_and_back(value, kind=None):
    return decode(encode(value), decoder_for(kind or type(value)))


@pytest.mark.parametrize(
    "model",
    [
        Renamed(key=1, token=2),
        Renamed(key=1),
        Renamed(token=2),
        Mirrored(name="a").model_copy(update={"title": "b"}),
        Order(type=[Patch(Note="a")], default=Renamed(key=1, token=2)),
    ],
)
def test_a_field_whose_alias_is_another_fields_name_keeps_its_value(model):
    for arrived in (there_and_back(model), there_and_back([model], list[type(model)])[0]):
        assert (arrived, arrived.model_fields_set) == (model, model.model_fields_set)


def test_input_by_aliases_is_read_by_aliases():
    assert vars(there_and_back({"key": 1, "token": 2}, Renamed)) == {"id": 1, "key": 2}


def test_a_keys_refusal_of_swapped_aliases_names_its_remedy():
    with pytest.raises(BadRequest) as refusal:
        encode_kv_value(Swapped(a=1, b=2), Swapped)
    assert "an alias is another field's name; rename that field" in refusal.value.hint


@pytest.mark.parametrize("fields", [{}, {"Note": "a"}, {"id": uuid.UUID(int=1)}, {"parent": {"Note": "b"}}])
def test_a_validator_sees_the_senders_fields_set_and_the_senders_values(fields):
    sent = Patch(**fields)
    for arrived in (there_and_back(sent), there_and_back(Order(type=[sent])).type[0]):
        assert arrived._seen == sent._seen
        assert arrived == sent


class Detailed(Patch):
    level: int = 0


def test_a_union_of_models_with_validators_keeps_its_member():
    for sent in (Patch(Note="a"), Detailed(Note="a", level=2)):
        assert there_and_back(sent, Patch | Detailed) == sent
