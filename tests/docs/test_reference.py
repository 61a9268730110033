"""The generated pages of docs/reference."""

from lab.docs.reference import pages


def test_pages_are_up_to_date():
    """The pages agree with the code. If not, run `make reference`."""
    for path, text in pages().items():
        assert path.read_text() == text, f"{path} is outdated: run `make reference`"
