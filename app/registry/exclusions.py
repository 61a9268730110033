"""The names that a mirror never serves, even if it has their content."""

from collections import deque

from app.oci.admission import Admission
from app.oci.key import DOCTOR_REGISTRY, Key

#: Number of test requests to remember, limited because any client can send them. The doctor reads them within seconds.
_MAX_TEST_REQUESTS = 64


class Exclusions:
    """Excludes what the operator's options say (`Admission`), and the doctor's test image (doctor.py)."""

    def __init__(self, admission: Admission) -> None:
        self._admission = admission
        #: The digests or tags of the latest requests for the test image. They prove that containerd asks this mirror.
        self.test_requests: deque[str] = deque(maxlen=_MAX_TEST_REQUESTS)

    def record_if_test_request(self, key: Key) -> None:
        if key.registry == DOCTOR_REGISTRY:
            self.test_requests.append(str(key.reference))

    def refusal_reason(self, key: Key, is_manifest: bool) -> str | None:
        """Return why we must not serve this name, or None if we may."""
        if key.registry == DOCTOR_REGISTRY:
            return "it is a test request of the doctor"
        return self._admission.exclusion_reason(key, is_manifest)
