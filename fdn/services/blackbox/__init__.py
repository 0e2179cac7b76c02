"""The black box: a flight recorder of each node's last minutes, which two of its neighbours keep."""

__all__ = ()
