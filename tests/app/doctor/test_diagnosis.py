"""Tests for a diagnosis, the result of one run of the doctor: the order of its findings, and its JSON form."""

import json

from app.admin.documents import DiagnosisInfo, to_json
from app.doctor.diagnosis import FAULTS, Diagnosis, Finding, Skipped, Topic


def test_errors_come_first_and_duplicates_are_removed() -> None:
    warning = Finding("versions-differ", "n2 (0.0.9)")
    error = Finding("socket-refused", "mode 0600")

    assert Diagnosis.of([warning, error, warning]).findings == (error, warning)


def test_the_json_form_has_the_fixes_and_the_skipped_topics() -> None:
    diagnosis = Diagnosis(findings=(Finding("hosts-missing", "none"),), skipped=(Skipped(Topic.TEST_PULL, "no CRI"),))

    document = json.loads(to_json(DiagnosisInfo.of(diagnosis)))

    assert document["findings"][0]["fix"] == FAULTS["hosts-missing"].fix
    assert document["skipped"] == [{"topic": "test pull", "reason": "no CRI"}]
