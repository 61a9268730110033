"""Parts of the product that allow everything, unless a test says otherwise.

The product has no such defaults. With them, a forgotten argument would turn a protection off, and nothing would fail.
"""

import re
from collections.abc import Collection
from typing import Any

from app.content.store import ContentStore
from app.local.source import LocalSource
from app.local.verification import Verifier
from app.oci.admission import Admission
from app.telemetry.metrics import Metrics
from app.transfer.uploads import Uploads


def make_admission(
    registries: Collection[str] = (),
    filters: Collection[re.Pattern[str]] = (),
    resolve_tags: bool = True,
    private: tuple[str, ...] = (),
    policy: tuple[str, ...] = (),
) -> Admission:
    """Return rules that admit all content, apart from what the arguments exclude."""
    return Admission(registries, filters, resolve_tags, private, policy)


def make_local_source(store: ContentStore, verifier: Verifier, **more: Any) -> LocalSource:
    """Return a source that serves all content of the store, and knows no tag's age."""
    defaults = {"age_s": lambda _key, _image: None, "admission": make_admission(), "may_serve": lambda _digest: True}
    return LocalSource(store, verifier, **defaults | more)


def make_uploads(metrics: Metrics, bytes_per_s: int = 0, **more: Any) -> Uploads:
    """Return the uploads of a node without herds, by default without a limit."""
    defaults: dict[str, Any] = {"can_share": lambda _peer: False, "caught_up": lambda: 0}
    return Uploads(metrics, bytes_per_s, **defaults | more)
