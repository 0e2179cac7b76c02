import dataclasses

import pytest

from fdn.settings.fields import check_field, one_of, within


@dataclasses.dataclass
class Made:
    count: int = within(3, 1, 9)
    share: float = within(0.5, 0.0, 1.0)
    kind: str = one_of("slow", "fast")
    names: tuple[str, ...] = ()
    size_bytes: int = within(1024, 512, 2048)


FIELDS = {field.name: field for field in dataclasses.fields(Made)}


@pytest.mark.parametrize(
    ("name", "value"), [("count", 9), ("share", 1), ("kind", "fast"), ("names", ("a", "b")), ("size_bytes", 512)]
)
def test_valid_values_are_accepted(name: str, value: object) -> None:
    check_field(name, FIELDS[name], value)


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("count", 10, "1 to 9"),
        ("count", 2.5, "a whole number"),
        ("count", True, "a whole number"),
        ("share", float("nan"), "0 to 1"),
        ("kind", "medium", '"slow" or "fast"'),
        ("names", "a", "a list of strings"),
        ("size_bytes", 1, "512B to 2KiB"),
    ],
)
def test_invalid_values_are_refused(name: str, value: object, expected: str) -> None:
    with pytest.raises(ValueError, match=expected):
        check_field(name, FIELDS[name], value)


def test_a_default_is_what_an_instance_holds() -> None:
    assert Made() == Made(3, 0.5, "slow", (), 1024)
