"""The `dashboard` section of the settings."""

from dataclasses import dataclass

from fdn.errors import ConfigError
from fdn.settings.fields import within
from fdn.values.addresses import parse_listen

__all__ = ("DashboardSettings",)


@dataclass(frozen=True)
class DashboardSettings:
    """`dashboard`: the web page. `fdn dashboard` serves it without any of these settings."""

    KEY = "dashboard"

    # Address at which the node itself serves the page, such as "127.0.0.1:7390". A trailing `+` takes the next free
    # port. Empty serves no page.
    listen: str = ""
    # File with lines `ROLE NAME TOKEN`. It is required beyond loopback, and on a node with keys.
    tokens_file: str = ""
    # Number of pages that may be open at once.
    viewers_max: int = within(64, 1, 1000)
    # Number of different time axes and selected ranges that the node holds for its viewers.
    periods_max: int = within(16, 2, 1000)
    # Memory for the members' traffic that the node has collected. The charts use it for members that do not answer.
    history_bytes_max: int = within(16 * 2**20, 0, 2**30)

    def __post_init__(self) -> None:
        try:
            if self.listen and isinstance(self.listen, str):
                parse_listen(self.listen)
        except ValueError as error:
            raise ConfigError(f'dashboard.listen = "{self.listen}": {error}', key="dashboard.listen") from None
