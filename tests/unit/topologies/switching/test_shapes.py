from fdn.topologies.switching import Shape


def test_only_in_a_full_mesh_everybody_is_linked_to_everybody():
    assert [shape.value for shape in Shape if not shape.is_partial] == ["full-mesh"]
