"""The search by which the lists of images and of pulls are narrowed, so that one text finds an image in both."""

from collections.abc import Iterable
from contextlib import suppress

from app.oci.key import InvalidName, parse_typed_name


class NameSearch:
    """A part of a name or digest, or a name as people type it. An empty text matches everything."""

    def __init__(self, text: str) -> None:
        # People type `docker.io/redis:7`, which is no part of the name `docker.io/library/redis:7`.
        self._texts = {text.strip().lower()}
        with suppress(InvalidName):
            self._texts.add(parse_typed_name(text.strip()).image_name.lower())

    def matches_any(self, names: Iterable[str]) -> bool:
        return any(text in name.lower() for name in names for text in self._texts)
