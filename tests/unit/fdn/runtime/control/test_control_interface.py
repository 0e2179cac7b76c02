from fdn.runtime.control.control_interface import ControlLayer, DataPlaneSide
from tests.unit.fdn.runtime.control.test_control_plane import Plane


def test_the_fake_data_plane_of_the_tests_has_all_that_is_expected() -> None:
    wanted = {name for name in vars(DataPlaneSide) if not name.startswith("_")}
    assert wanted == {"view_changed", "fact", "beat", "blocking_code", "blocking_work"}
    assert all(callable(getattr(Plane, name)) for name in wanted)
    assert callable(ControlLayer.on_message)
