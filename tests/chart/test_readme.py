"""helm/README.md is up to date, and every value is documented."""

import yaml

from lab.docs.chart_readme import CHART, readme, undocumented, values


def test_readme_is_up_to_date():
    """The generated page is the same as the file."""
    assert (CHART / "README.md").read_text() == readme()


def test_every_value_is_documented():
    """Each value has exactly one comment, or is part of a value with a comment."""
    paths = [each.path for each in values()]
    assert len(set(paths)) == len(paths)
    document = yaml.safe_load((CHART / "values.yaml").read_text())
    assert list(undocumented(document, set(paths))) == []


def test_undocumented_finds_values():
    """The function `undocumented` finds values without a comment."""
    document = {"a": {"b": 1, "c": {"d": 2}}, "e": {}, "f": {"g": 3}}
    assert list(undocumented(document, {"a.b", "f"})) == ["a.c.d", "e"]
