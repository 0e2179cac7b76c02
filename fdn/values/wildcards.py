"""Comparisons of patterns, in which `*` matches one token, and a final `>` matches one or more."""

__all__ = ("has_mqtt_wildcard", "includes", "overlap")


def overlap(one: str, other: str, separator: str = ".") -> bool:
    """Return whether some subject matches both patterns."""
    ones, others = one.split(separator), other.split(separator)
    for left, right in zip(ones, others, strict=False):
        if left == ">" or right == ">":
            return True
        if left != right and left != "*" and right != "*":
            return False
    return len(ones) == len(others)


def includes(pattern: str, other: str, separator: str = ".") -> bool:
    """Return whether `pattern` matches every subject that `other` matches."""
    tokens, others = pattern.split(separator), other.split(separator)
    for wide, narrow in zip(tokens, others, strict=False):
        if wide == ">":
            return True
        if narrow == ">" or wide not in ("*", narrow):
            return False
    return len(tokens) == len(others)


def has_mqtt_wildcard(pattern: str) -> bool:
    """Return whether `+` or `#` stands alone between the dots or slashes of a pattern."""
    return not {"+", "#"}.isdisjoint(pattern.replace("/", ".").split("."))
