"""The codec of torch tensors. A tensor's form is a numpy array over the tensor's own memory.

For a dtype that numpy lacks, such as `bfloat16`, the form is `{"dtype": NAME, "bits": ARRAY}`. That array has unsigned
integers of the same width.
"""

import sys
from typing import Any, Final

import numpy

__all__ = ("tensor_form", "tensor_of")

_NUMPY_DTYPES: Final = frozenset(
    (
        *("bool", "float16", "float32", "float64", "complex64", "complex128"),
        *("int8", "int16", "int32", "int64", "uint8", "uint16", "uint32", "uint64"),
    )
)


def tensor_form(tensor: Any) -> Any:
    """Return the form of a tensor, without its gradient.

    Raises:
        TypeError: The tensor has no dense elements in this process's memory.
    """
    torch = sys.modules["torch"]
    if not tensor.is_cpu:
        raise TypeError(f"it is on the device {tensor.device}; send tensor.cpu()")
    if tensor.is_nested:
        raise TypeError("it is nested; send tensor.unbind()")
    if tensor.layout is not torch.strided:
        raise TypeError(f"it has the layout {tensor.layout}; send tensor.to_dense()")
    if tensor.is_quantized:
        raise TypeError("it is quantized; send tensor.dequantize(), or tensor.int_repr() and its scale")
    tensor = tensor.detach().resolve_conj().resolve_neg()
    if (dtype := str(tensor.dtype).removeprefix("torch.")) in _NUMPY_DTYPES:
        return tensor.numpy()
    return {"dtype": dtype, "bits": tensor.view(getattr(torch, f"uint{8 * tensor.element_size()}")).numpy()}


def tensor_of(form: Any) -> Any:
    """Return the tensor of a form.

    Raises:
        ValueError, TypeError: The form is no tensor's.
    """
    torch = sys.modules["torch"]
    match form:
        case numpy.ndarray():
            return torch.from_numpy(_writable(form))
        case {"dtype": str(name), "bits": numpy.ndarray() as bits}:
            dtype = vars(torch).get(name)
            if not isinstance(dtype, torch.dtype) or dtype.itemsize != bits.itemsize or name.startswith("q"):
                raise ValueError(f"this torch has no dense dtype {name!r:.40} of {8 * bits.itemsize} bits")
            return tensor_of(bits).view(dtype)
    raise TypeError(f"expected a tensor or a numpy array, got a {type(form).__name__}")


def _writable(array: Any) -> Any:
    """Return the array itself if no other reader shares its memory, and else a copy. torch has no read-only tensors."""
    try:
        array.setflags(write=True)
    except ValueError:
        return array.copy("K")
    return array if array.flags.aligned else array.copy("K")
