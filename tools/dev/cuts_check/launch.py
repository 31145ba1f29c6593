"""Run the zs3 command of the checkout in PYTHONPATH, with two adjustments for the lab."""

import sys
import traceback
from typing import Any

import zs3

# With a short log, a node compacts it often, and needs a snapshot after a short absence. One round
# for the cluster's key makes each start cheaper.
NODE_CONSTANTS = {"KEPT_BYTES": 40_000, "BATCH": 100, "KEY_ROUNDS": 1}


def note_original(event: str, arguments: tuple[Any, ...]) -> None:
    """List the files in which the mirror saves the original of a CopyObject.

    Nothing else tells those files from the copies that it saves because it has lost its evidence.
    """
    if event == "open" and "/.replaced/" in str(arguments[0]):
        callers = (frame.f_code.co_name for frame, _ in traceback.walk_stack(None))
        if "save_original" in callers:
            with open("originals", "a") as file:
                print(arguments[0], file=file)


if __name__ == "__main__":
    if "--distributed" in sys.argv:
        import zs3_dist

        for name, value in NODE_CONSTANTS.items():
            getattr(zs3_dist, name)  # it may have been renamed
            setattr(zs3_dist, name, value)
    elif "server" in sys.argv:
        sys.addaudithook(note_original)
    zs3.command()
