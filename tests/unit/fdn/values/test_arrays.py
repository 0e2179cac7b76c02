import json
import subprocess
import sys
import types
from typing import Any

import numpy
import pytest

from fdn.values.arrays import canonical_bytes, describe, is_array, is_array_type, plain_scalar, rebuild

POINT = numpy.dtype([("flag", "?"), ("at", ">f8", (2,))], align=True)
DTYPES = [
    "<U3",
    ">U1",
    "S5",
    "V3",
    [("id", "<i4"), ("name", "U4"), ("when", ">M8[ms]"), ("", "S2")],
    POINT,
    [("größe", "u1"), ("path", POINT, (2, 3)), ("end", POINT)],
    {"names": ["b", "a"], "formats": ["<u2", ">u4"], "offsets": [9, 1], "itemsize": 16, "titles": ["Bee", None]},
    {"names": ["whole", "low"], "formats": ["<u4", "<u2"], "offsets": [0, 0]},
]


def structure(*fields, itemsize=8, **more):
    return "needs fdn 0.5: " + json.dumps({"fields": fields, "itemsize": itemsize, **more})


def field(dtype="<i4", name="a", offset=0, **more):
    return {"name": name, "dtype": dtype, "offset": offset, **more}


def nested(depth):
    return {"fields": [field(nested(depth - 1))], "itemsize": 4} if depth else "<i4"


def there_and_back(array: Any) -> Any:
    return rebuild(*describe(array))


@pytest.mark.parametrize(
    "array",
    [
        numpy.arange(12, dtype="<i2").reshape(3, 4),
        numpy.asfortranarray(numpy.arange(12.0).reshape(3, 4)),
        numpy.arange(24, dtype=">u8").reshape(2, 3, 4)[:, ::2],
        numpy.array(7.5),
        numpy.zeros((0, 5), "f4"),
        numpy.array([True, False]),
        numpy.array([1 + 2j]),
        numpy.array(["2026-11-24", "NaT"], "M8[ns]"),
        numpy.array([5], "m8[D]"),
    ],
    ids=lambda array: f"{array.dtype.str}{array.shape}",
)
def test_arrays_round_trip(array: Any):
    back = there_and_back(array)
    assert back.dtype == array.dtype
    assert back.shape == array.shape
    numpy.testing.assert_array_equal(back, array)


def test_a_contiguous_array_is_not_copied_on_either_side():
    array = numpy.asfortranarray(numpy.arange(12.0).reshape(3, 4))
    dtype, shape, order, octets = describe(array)
    assert order == "F"
    array[0, 0] = 99.0
    assert rebuild(dtype, shape, order, octets)[0, 0] == 99.0


def test_a_received_array_is_read_only():
    back = rebuild("<i4", [2], "C", memoryview(bytearray(8)))
    assert not back.flags.writeable
    with pytest.raises(ValueError, match="read-only"):
        back[0] = 1


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("kind", [numpy.ndarray, numpy.recarray])
def test_text_and_structures_keep_their_layout_and_are_not_copied(dtype, kind):
    array = numpy.ones((4, 3), dtype).view(kind if numpy.dtype(dtype).names else numpy.ndarray)
    for sent in (array, array.T, array[1], array[::2, 1:], array[:0], array[0, 0, ...]):
        back = there_and_back(sent)
        assert (type(back), back.dtype, back.shape) == (type(sent), sent.dtype, sent.shape)
        assert (back.dtype.fields, back.dtype.isalignedstruct) == (sent.dtype.fields, sent.dtype.isalignedstruct)
        assert numpy.array_equal(back, sent)
        assert numpy.shares_memory(back, sent) == (sent.flags.forc and sent.size > 0)


def test_a_copy_has_zeros_between_its_fields():
    rows = numpy.array([(1, b"secret", 2)] * 4, [("a", "u1"), ("key", "S6"), ("b", "u1")])[["a", "b"]]
    assert canonical_bytes(describe(rows)[3], rows.dtype) == b"\1\0\0\0\0\0\0\2" * 4
    assert bytes(describe(rows[::2])[3]) == b"\1\0\0\0\0\0\0\2" * 2


@pytest.mark.parametrize(
    "dtype", ["O", [("a", "O")], [("a", [("b", "O", 2)])], [("a", "M8[25s]")], [("a", "i4", 0)], [], [((7, "a"), "i4")]]
)
def test_objects_and_other_types_without_a_wire_form_cannot_be_sent(dtype):
    with pytest.raises(TypeError, match="cannot be sent"):
        describe(numpy.zeros(2, dtype))


@pytest.mark.parametrize(
    "dtype",
    [
        *(f"needs fdn 0.5: {it}" for it in ("|O", "<U0", "<U1073741826", "i4,O", "{", "{}", '{"a":' * 5000, "")),
        *(structure(field(it)) for it in ("|O", "O8", "<i4,|O", "(2,)<i4", ["<i4", 2], None, nested(16))),
        *(structure(field(offset=it)) for it in (-1, 5, 2**31 - 1, 2**70, "0", None)),
        *(structure(field(shape=it)) for it in ([3], [0], [-1, -1], [2**32, 2**32], [1] * 33, "2", [True], None)),
        *(structure(field(), itemsize=it) for it in (0, -8, 2**32 + 8, 8.0, None)),
        structure(field(), field(offset=4)),
        structure(field(name=1)),
        structure(field(title=["a"])),
        structure(field(title="a")),
        structure(field(offset=1), aligned=True),
        structure(field(name="a" * 2**20)),
        structure(7),
    ],
    ids=lambda it: it[15:80],
)
def test_a_broken_description_is_refused(dtype):
    with pytest.raises(ValueError, match="an array of dtype") as refusal:
        rebuild(dtype, [1], "C", bytes(8))
    assert len(str(refusal.value)) < 400


@pytest.mark.parametrize(
    ("dtype", "shape", "order", "size"),
    [
        ("|O", [1], "C", 8),
        ("O", [1], "C", 8),
        ("<U4", [1], "C", 16),
        ("|V8", [1], "C", 8),
        ("<f16", [1], "C", 16),
        ("<i4,<i4", [1], "C", 8),
        ("<M8[25s]", [1], "C", 8),
        ("<i٤", [1], "C", 4),
        (["<i4"], [1], "C", 4),
        (None, [1], "C", 8),
        ("<i4", [1], "K", 4),
        ("<i4", [2], "C", 4),
        ("<i4", [], "C", 8),
        ("<i4", [-1, -1], "C", 4),
        ("<i4", [1 << 62, 4], "C", 0),
        ("<i4", [0, 1 << 62], "C", 0),
        ("<i4", [True], "C", 4),
        ("<i4", "1", "C", 4),
        ("<i4", 1, "C", 4),
        ("<i4", [1.0], "C", 4),
        ("<i4", [1] * 33, "C", 4),
    ],
)
def test_a_peer_cannot_have_anything_else_built(dtype: object, shape: object, order: object, size: int):
    with pytest.raises(ValueError, match="an array of"):
        rebuild(dtype, shape, order, bytes(size))


def test_which_values_are_arrays_and_numbers():
    assert is_array(numpy.zeros(1))
    assert not is_array(numpy.ma.masked_array([1], [True]))
    assert not is_array([1])
    assert is_array_type(numpy.ndarray)
    assert not is_array_type(list)
    assert plain_scalar(numpy.int16(7)) == 7
    assert plain_scalar(7) is None


def test_nothing_of_this_imports_numpy_before_there_is_an_array():
    program = "import sys, fdn.messages.attachments as p; p.pack([1, b'x']); assert 'numpy' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_an_opencv_matrix_and_a_subclass_without_state_are_arrays(monkeypatch):
    class Plain(numpy.ndarray):
        pass

    class Mat(numpy.ndarray):
        def __array_finalize__(self, source):
            self.wrap_channels = False

    plain, matrix = numpy.arange(4).view(Plain), numpy.arange(4).view(Mat)
    assert (is_array(plain), is_array(matrix)) == (True, False)
    monkeypatch.setitem(sys.modules, "cv2", types.SimpleNamespace(Mat=Mat))
    assert is_array(matrix)
    assert rebuild(*describe(matrix)).tolist() == [0, 1, 2, 3]
    plain.unit = "m"
    assert not is_array(plain)
