from discovery.bounded_dict import BoundedDict


def test_the_key_that_was_set_longest_ago_goes_first():
    notes = BoundedDict[str, int](2)
    notes["a"], notes["b"], notes["a"], notes["c"] = 1, 2, 3, 4
    assert list(notes.items()) == [("a", 3), ("c", 4)]


def test_every_way_to_add_keeps_the_limit():
    notes = BoundedDict[int, None](3)
    notes |= dict.fromkeys(range(10))
    notes.update(dict.fromkeys(range(10, 20)))
    notes.setdefault(20, None)
    assert list(notes) == [18, 19, 20]


def test_outdated_values_go_up_to_the_first_that_is_not():
    times = BoundedDict[str, int]()
    times |= {"a": 1, "b": 2, "c": 9, "d": 3}
    times.drop_oldest_while(lambda at: at < 5)
    assert list(times) == ["c", "d"]
    times.drop_oldest_while(lambda at: at < 10)
    assert not times
