"""The progress of `fdn upgrade run` from an upgrade of 0.1.0, whose nodes could not list their problems."""

__all__ = ("with_problems",)


def with_problems(record: bytes) -> bytes:
    """Give the baseline of a stored record an empty list of problems, if it has none."""
    return record.replace(b'"problems":null', b'"problems":[]')  # within a JSON string, the quotes would be escaped
