"""Names the pods that run an image which the cluster has chosen in an outage (`app/tags/unconfirmed.py`)."""

from dataclasses import dataclass

from app.content.values import StoreError
from app.doctor.diagnosis import join_names
from app.tags.unconfirmed import UnconfirmedTags


@dataclass(frozen=True, slots=True)
class PodsWithUnconfirmedImage:
    """Reports either the pods whose image is known to be outdated, or the others."""

    tags: UnconfirmedTags
    is_outdated: bool

    @property
    def problem(self) -> str:
        try:
            uses = [use for use in self.tags.uses() if use.is_outdated == self.is_outdated]
        except StoreError:  # the doctor reports containerd's failure by itself
            return ""

        problem = join_names(list({f"pod/{use.pod} runs {use.image_name}" for use in uses}))
        old_tags = {use.image_name for use in uses if use.is_outdated and use.is_still_tagged}
        if old_tags:
            problem += f"; the node still has the old tag {join_names(list(old_tags))}"
        return problem
