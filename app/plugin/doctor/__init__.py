"""`rykte doctor`: lets mirrors inspect themselves for known faults, and shows what they find.

The inspection itself is in `app/doctor`. It goes through several *topics*, such as containerd or the peers. Its result
for one node is a *diagnosis*: the findings, and the topics that could not be inspected. `command.py` gets the diagnoses
through one mirror's API, `by_dns.py` gets them from each mirror directly, and `report.py` prints them.
Its first lines come from `outages.py`.
"""

from app.plugin.doctor.command import doctor

__all__ = ["doctor"]
