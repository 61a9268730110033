"""A diagnosis: its order, and its JSON form."""

import json

from app.admin.documents import DiagnosisInfo, to_json
from app.doctor.diagnosis import FAULTS, Diagnosis, Finding, Skipped, Topic

_VERSIONS = Finding("versions-differ", "n2 (0.0.9)")
_SOCKET = Finding("socket-refused", "mode 0600")
_DIAGNOSIS = Diagnosis((Finding("hosts-missing", "none"),), (Skipped(Topic.TEST_PULL, "no CRI"),))


def test_order_of_findings() -> None:
    """Errors come first, and duplicates are removed."""
    assert Diagnosis.of([_VERSIONS, _SOCKET, _VERSIONS]).findings == (_SOCKET, _VERSIONS)


def test_conversion_to_json() -> None:
    """The JSON of a diagnosis also has the fixes."""
    document = json.loads(to_json(DiagnosisInfo.of(_DIAGNOSIS)))
    assert document["findings"][0]["fix"] == FAULTS["hosts-missing"].fix
    assert document["skipped"] == [{"topic": "test pull", "reason": "no CRI"}]
