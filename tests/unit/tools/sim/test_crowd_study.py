from tools.sim.crowd_study import play


def test_the_guards_keep_a_join_storm_from_feeding_itself():
    guarded, unguarded = (play(60, 1, is_guarded=it) for it in (True, False))
    assert guarded["formed_s"] is not None
    assert guarded["false_suspicions"] == guarded["false_deaths"] == 0
    assert unguarded["false_suspicions"] > 1000
    assert unguarded["cpu_s_beyond_start"] > 5 * guarded["cpu_s_beyond_start"]
