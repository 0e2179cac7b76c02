from fdn.services.gateway.bodies import from_json


def test_the_tag_chooses_the_union_member_that_an_invalid_body_is_validated_against():
    one = {"type": "object", "properties": {"type": {"enum": ["one"]}}}
    two = {"type": "object", "properties": {"type": {"enum": ["two"]}, "id": {"type": "string"}}}
    body = {"type": "two", "id": 2**70}
    assert from_json(body, {"anyOf": [one, two]}, {}) == body  # a dropped field would take its default
