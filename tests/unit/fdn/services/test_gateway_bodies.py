from fdn.services.gateway.bodies import typed


def test_the_tag_chooses_the_member_of_a_union_that_a_misfit_is_judged_as():
    one = {"type": "object", "properties": {"type": {"enum": ["one"]}}}
    two = {"type": "object", "properties": {"type": {"enum": ["two"]}, "id": {"type": "string"}}}
    body = {"type": "two", "id": 2**70}
    assert typed(body, {"anyOf": [one, two]}, {}) == body  # a dropped field would take its default
