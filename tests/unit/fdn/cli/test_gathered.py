from fdn.cli.cluster_queries import note_missing


def test_a_missing_member_is_named_once_for_each_absence(capsys):
    told, gone = set(), {"n2": {"reason": "dead", "detail": "killed"}, "n3": {"reason": "left", "detail": ""}}
    for missing in (gone, gone, {}, gone):
        note_missing({"missing": missing}, told)
    assert capsys.readouterr().err == "note: no answer from n2 (dead): killed\n" * 2
