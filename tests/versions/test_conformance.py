"""The pull tests of the OCI distribution spec's conformance suite, against a closed mirror that relays from a peer."""

import re
from pathlib import Path

from lab.programs import program
from tests.integration.mirror_pair import FIXED, IMAGES, MIRROR, MirrorPair


def test_pull_conformance(mirror_pair: MirrorPair, tmp_path: Path) -> None:
    """All tests of the read-only mode pass. A mirror lists neither tags nor referrers, which are not part of a pull."""
    image, (repository, _, tag) = IMAGES[FIXED], FIXED.partition(":")
    settings = {
        "REGISTRY": MIRROR,
        "TLS": "disabled",
        "USERNAME": "conformance",
        "PASSWORD": mirror_pair.password,
        "REPO1": repository,
        "RO_DATA_TAGS": tag,
        "RO_DATA_MANIFESTS": image.digest,
        "RO_DATA_BLOBS": " ".join(str(digest) for digest in image.blobs if digest != image.digest),
        "RESULTS_DIR": tmp_path,
        # API_MANIFESTS_DIGEST_HEADER stays off: in this mode, the suite misses the header even if it is there
        "API_BLOBS_DIGEST_HEADER": "true",
        **{f"API_{name}": "false" for name in ("PUSH", "BLOBS_DELETE", "MANIFESTS_DELETE", "TAGS_DELETE")},
        **{f"API_{name}": "false" for name in ("REFERRER", "TAGS_LIST")},
    }
    variables = (f"OCI_{name}={value}" for name, value in settings.items())
    # The exit code says nothing: without pushes, the suite crashes after it has printed its results.
    report = mirror_pair.run(mirror_pair.other, "env", *variables, program("conformance")).stdout
    print(report)
    assert "OCI Conformance Result: Pass" in report
    for api in ("Blob get", "Blob head", "Manifest get by digest", "Manifest get by tag", "Manifest head by tag"):
        assert re.search(rf"{api}\.*: +Pass", report), api
