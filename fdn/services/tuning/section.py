"""The section `fdn_tuning` of the live configuration, through which tuned values reach the enabled nodes."""

from typing import Annotated, Any, Final

from fdn.services.config.declaration import Config, option
from fdn.services.tuning.knobs import KNOBS

__all__ = ("TunedValues",)

_TYPES: Final = {it.field: Annotated[int, option(ge=it.low, le=it.high)] for it in KNOBS.values()}
_DEFAULTS: Final = {it.field: it.default for it in KNOBS.values()}

TunedValues: Final[Any] = type(
    "TunedValues", (Config,), {"__annotations__": _TYPES, "__module__": __name__, **_DEFAULTS}, name="fdn_tuning"
)
