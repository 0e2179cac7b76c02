import enum
from typing import Annotated, Literal, TypedDict

import msgspec
import pytest

import fdn
from fdn.keys.sealed_secrets import seal
from fdn.services.config.schema import ConfigField, ConfigSchema
from tests.unit.fdn.services.config.shop import Database, Shop

SCHEMA = ConfigSchema(Shop)


@pytest.mark.parametrize(
    ("name", "written", "stored"),
    [
        ("timeout_s", "250ms", 0.25),
        ("timeout_s", "3s  # slow disk", 3),
        ("banner", "we are # 1", "we are # 1"),
        ("timeout_s", "1,5", 1.5),
        ("timeout_s", "inf", 60),
        ("cache_bytes", "2KiB", 2048),
        ("share", "20%", 0.2),
        ("open", "Off", False),
        ("ports", "1, 2", [1, 2]),
        ("ports", "80", [80]),
        ("banner", "12", "12"),
        ("flags", '{"a": true}', {"a": True}),
        ("pause", "2m", "PT120S"),
        ("pause", 5, "PT5S"),
        ("pause", "none", None),
        ("key", "007", seal("007")),
    ],
)
def test_text_is_read_by_type(name, written, stored):
    field = SCHEMA.fields[f"shop.{name}"]
    assert field.to_stored(written) == field.to_stored(stored) == stored


@pytest.mark.parametrize(
    ("name", "written", "said"),
    [
        ("timeout_s", "2m", "<= 60"),
        ("timeout_s", "nan", "expected"),
        ("batch", 1.5, "int"),
        ("batch", True, "int"),
        ("mode", "x", "'fast', 'safe'"),
        ("flags", "{'a'", "JSON"),
        ("key", 12345, r"key = \*\*\*"),
        ("key", "***", "mask"),
    ],
)
def test_a_validation_error_names_the_expected_value(name, written, said):
    with pytest.raises(fdn.ConfigError, match=said):
        SCHEMA.fields[f"shop.{name}"].to_stored(written)


def test_a_unit_must_suit_the_fields_name_and_bounds():
    assert ConfigField("a.cpu", Annotated[float, fdn.option(lt=100)]).to_stored("20 %") == 20
    assert [ConfigField(path, float).to_stored("20%") for path in ("a.cpu_percent", "a.rollout")] == [20, 0.2]
    for name, kind, written in (
        ("batch", int, "20%"),
        ("factor", Annotated[float, fdn.option(le=50)], "20%"),
        ("cache_megabytes", int, "8MiB"),
    ):
        with pytest.raises(fdn.ConfigError, match="expected a number"):
            ConfigField(f"a.{name}", kind).to_stored(written)


def test_slips_are_named():
    class Misplaced(fdn.Config):
        size: int = fdn.option(ge=1)

    with pytest.raises(fdn.ConfigError, match="Annotated"):
        ConfigSchema(Misplaced)
    with pytest.raises(fdn.ConfigError, match=r"one of \['red'\]"):
        ConfigField("a.b", enum.StrEnum("Colour", "RED")).to_stored("RED")
    field = ConfigField("a.b", dict[str, list[Database]])
    assert field.to_typed(field.to_stored('{"eu": [{"pool": 2}]}')) == {"eu": [Database(pool=2)]}
    with pytest.raises(fdn.ConfigError, match="no field 'pol'"):
        field.to_stored('{"eu": [{"pol": 2}]}')


def test_a_validator_cannot_quote_a_secret():
    class Vault(fdn.Config):
        keys: fdn.Secret | None = None

        def __post_init__(self):
            raise ValueError(f"{self.keys.reveal()!r} is weak")

    with pytest.raises(fdn.ConfigError, match=r"'\*\*\*' is weak"):
        ConfigSchema(Vault).build({"vault.keys": "hu\nsh"})
    assert ConfigSchema(Vault).build({"vault.keys": "***"}).keys


class Pool(TypedDict, total=False):
    pool: int


@pytest.mark.parametrize("kind", [Database, Pool, msgspec.defstruct("Tagged", [("pool", int, 1)], tag=True)])
def test_a_misspelled_field_in_data_is_refused_or_logged(kind, caplog):
    field = ConfigField("a.b", dict[int, list[kind]])
    assert field.to_stored(field.to_stored({"1": [{"pool": 2}]}))["1"][0]["pool"] == 2
    with pytest.raises(fdn.ConfigError, match="no field 'pol'"):
        field.to_stored({"1": [{"pol": 2}]})
    field.to_stored({"1": [{"pol": 2}]}, is_lenient=True)
    assert "no field 'pol'" in caplog.text


@pytest.mark.parametrize(
    ("kind", "written", "stored"),
    [
        (str | None, "null", None),
        (fdn.Secret | None, "null", seal(None)),
        (str | None, "none", "none"),
        (str, "null", "null"),
        (Literal["null", "file"] | None, "null", "null"),
    ],
)
def test_null_clears_optional_text(kind, written, stored):
    assert ConfigField("a.b", kind).to_stored(written) == stored
