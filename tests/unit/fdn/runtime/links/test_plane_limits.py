import pytest

from fdn.runtime.links.plane_limits import control_limits, data_limits
from fdn.settings import DataSettings, Settings


@pytest.mark.parametrize("body_bytes_max", [1024, 2**30])
def test_a_frame_holds_a_chunk_and_a_protocol_message_at_any_body_limit(body_bytes_max):
    limits = data_limits(Settings(data=DataSettings(body_bytes_max=body_bytes_max)))
    assert limits.transfer_bytes_max == body_bytes_max
    assert control_limits(limits, Settings()).frame_bytes_max > max(65536, limits.chunk_bytes)
