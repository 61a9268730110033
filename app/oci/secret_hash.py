"""The hash by which the kubelet, the mirror and the operator's client name a pull secret."""

import hashlib
import json


def hash_secret(username: str, password: str) -> str:
    """Return the kubelet's hash of a pull secret, provided that the secret has no email address."""
    # The kubelet hashes JSON. Go leaves out the empty fields, and escapes five characters that Python does not.
    fields = {name: value for name, value in (("username", username), ("password", password)) if value}
    text = json.dumps(fields, separators=(",", ":"), ensure_ascii=False)
    for character in "<>&\u2028\u2029":
        text = text.replace(character, f"\\u{ord(character):04x}")
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()
