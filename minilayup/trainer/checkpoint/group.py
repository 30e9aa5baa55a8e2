"""The processes that decide together when a run is saved and when it ends."""

from typing import Any


class Group:
    """A group of one process, as on every engine but torchrun, whose `RankRunner` extends it to all ranks."""

    @property
    def is_evicted(self) -> bool:
        """Whether the other ranks have declared this rank lost."""
        return False

    def all_gather(self, value: Any) -> list[Any]:
        """Return the plain values that all live ranks pass, in rank order."""
        return [value]

    def gather_again(self) -> None:
        """Send the state of all live ranks to the successor of a lost leader."""

    def share(self, message: str) -> str:
        """Return the first nonempty message of any rank, or an empty string."""
        return next(filter(None, self.all_gather(message)), "")


ALONE = Group()
