"""What the user has asked `zs3 restore` to do."""

from typing import NamedTuple


class Options(NamedTuple):
    """The command's options. Its --help explains them."""

    data_dir: str
    jobs: int
    as_of: float | None
    current_only: bool
    configuration: bool
    saved_configuration: bool
    overwrite: bool
    overwrite_newer: bool
    no_tags: bool
    keep_mismatched: bool
    dry_run: bool
    check: bool
    is_from_target: bool  # the URL was given as the server gets it, and not as an argument

    @property
    def writes(self) -> bool:
        """Whether the command changes the data directory."""
        return not (self.dry_run or self.check)
