import pytest

import fdn
from fdn.metrics.settings import MetricsSettings


def test_the_section_is_checked():
    with pytest.raises(fdn.ConfigError, match=r"metrics\.series_max"):
        fdn.Settings(parts={"metrics": MetricsSettings(series_max=0)})
