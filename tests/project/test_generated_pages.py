"""The pages that `make reference` generates agree with the code.

This test is not in tests/docs, since `make unit` must notice a change of the code that outdates a page.
"""

from pathlib import Path

import pytest

from lab.docs import chart_readme, options, reference

ROOT = Path(__file__).parents[2]
GENERATORS = {
    ROOT / "docs/reference/options.md": options.page,
    ROOT / "helm/README.md": chart_readme.readme,
    **reference.GENERATORS,
}


@pytest.mark.parametrize("page", GENERATORS, ids=lambda page: str(page.relative_to(ROOT)))
def test_a_generated_page_is_up_to_date(page: Path) -> None:
    generate = GENERATORS[page]

    assert page.read_text() == generate(), f"{page} is outdated: run `make reference`"
