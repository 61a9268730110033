"""Keeps a response that waits for its first source from counting twice towards the limits in `empty_responses.py`.

Early headers count as an empty response as soon as we send them, since their body may never come. If that same
response later ends to free its download slot, containerd has still seen only one empty response.
"""

from app.fetch.plan.empty_responses import EmptyReason
from app.fetch.plan.steps import FetchContext


class CurrentResponse:
    def __init__(self, context: FetchContext) -> None:
        self._context = context
        self._has_only_early_headers = False

    @property
    def has_only_early_headers(self) -> bool:
        """Whether we have sent the headers early, and no body has begun since."""
        return self._has_only_early_headers

    def reserve_empty_response(self, reason: EmptyReason) -> bool:
        """Count this response as empty, and return True, unless the limit for this reason is reached."""
        empty_responses = self._context.empty_responses()
        if not empty_responses.allows(reason, self._context.offset):
            return False

        empty_responses.record(reason)
        if reason is EmptyReason.EARLY_HEADERS:
            self._has_only_early_headers = True
        return True

    def record_body_opened(self) -> None:
        self._has_only_early_headers = False

    def has_spare_empty_response(self) -> bool:
        """Like `may_free_slot`, but it needs room for one more empty response even if this one is counted already."""
        return self._context.empty_responses().allows(EmptyReason.SLOT_NEEDED, self._context.offset)

    def may_free_slot(self) -> bool:
        """Return whether this response may end now without a further byte."""
        return self._context.empty_responses().allows(
            EmptyReason.SLOT_NEEDED, self._context.offset, is_counted_already=self._has_only_early_headers
        )

    def record_slot_freed(self) -> None:
        if not self._has_only_early_headers:
            self._context.empty_responses().record(EmptyReason.SLOT_NEEDED)
