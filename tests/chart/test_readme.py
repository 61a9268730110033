"""helm/README.md is generated from the comments in values.yaml, so every value needs one."""

import yaml

from lab.docs.chart_readme import CHART, documented_values, undocumented_paths


def test_every_value_has_exactly_one_comment_or_is_part_of_a_value_with_a_comment():
    values = yaml.safe_load((CHART / "values.yaml").read_text())

    documented_paths = [value.path for value in documented_values()]

    assert len(set(documented_paths)) == len(documented_paths)
    assert list(undocumented_paths(values, set(documented_paths))) == []


def test_the_search_for_undocumented_values_finds_nested_and_empty_ones():
    values = {"a": {"b": 1, "c": {"d": 2}}, "e": {}, "f": {"g": 3}}

    assert list(undocumented_paths(values, documented_paths={"a.b", "f"})) == ["a.c.d", "e"]
