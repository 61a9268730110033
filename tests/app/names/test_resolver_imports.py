"""Tests for `ImageChooser.terms_of`, which keeps a pull from undoing the import of an image from an archive.

The nodes resolve a tag that matches `--immutable-tags` among themselves, and prefer the image with the latest
confirmation. An imported image has no confirmation, so another node's image from last week would beat an import from an
hour ago. To prevent that, the other image wins only if its confirmation is more recent than the import. `import_age_s`
returns the seconds since the import, or infinity.

An archive usually names its image in an annotation, which shows that the image was imported. But the first pull removes
that annotation, so an image without any confirmation counts as an import too.
"""

from math import inf

import pytest

from app.content.values import Image
from lab.fakes.upstream import NO_TAG
from tests.app.names.resolving_node import (
    ALL_TAGS,
    NAME,
    OLD_IMAGE,
    TAG,
    TAG_ON_NO_NODE,
    MakeNode,
    ResolvingNode,
)

STORED_S_AGO = 5
NEVER = None
#: The import age of a tag that does not count as imported.
NO_IMPORT = inf


def _store_tag(node: ResolvingNode, *, has_import_annotation: bool, confirmed_s_ago: float | None) -> None:
    """Store `TAG`, and record when the registry has confirmed it, if ever."""
    record = Image(NAME, OLD_IMAGE.target, updated_at=node.clock.now - STORED_S_AGO, is_imported=has_import_annotation)
    node.store.inventory.put_image(record)
    node.names.confirmations.record_confirmation(TAG, OLD_IMAGE.digest, confirmed_s_ago)


@pytest.mark.parametrize(
    ("has_import_annotation", "confirmed_s_ago", "import_age_s"),
    [
        pytest.param(True, 50.0, STORED_S_AGO, id="annotated, although confirmed"),
        pytest.param(False, NEVER, STORED_S_AGO, id="not annotated, but never confirmed"),
        pytest.param(False, 50.0, NO_IMPORT, id="not annotated, and confirmed"),
    ],
)
def test_a_tag_counts_as_imported_if_it_has_the_annotation_or_was_never_confirmed(
    make_node: MakeNode, has_import_annotation: bool, confirmed_s_ago: float | None, import_age_s: float
) -> None:
    node = make_node(immutable=ALL_TAGS)

    _store_tag(node, has_import_annotation=has_import_annotation, confirmed_s_ago=confirmed_s_ago)

    assert node.names.resolver.images.terms_of(TAG).import_age_s == import_age_s
    assert node.names.resolver.images.terms_of(TAG_ON_NO_NODE).import_age_s == NO_IMPORT


def test_a_tag_that_is_not_immutable_has_no_import_age(make_node: MakeNode) -> None:
    node = make_node(immutable=NO_TAG)  # a pattern that matches nothing

    _store_tag(node, has_import_annotation=True, confirmed_s_ago=NEVER)

    assert node.names.resolver.images.terms_of(TAG).import_age_s == NO_IMPORT
    assert node.names.resolver.images.terms_of(TAG_ON_NO_NODE).import_age_s == NO_IMPORT
