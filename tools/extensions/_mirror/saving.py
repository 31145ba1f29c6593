"""Download an object from the target to .replaced, before the mirror replaces or deletes it."""

import contextlib
import shutil
from collections import deque

from zs3 import LOG, ObjectInfo, existing

from ..._remote.origins import object_of
from ..._remote.remote_errors import ARCHIVED, ObjectChangedError, RemoteError, tolerating
from ..._remote.replaced_files import ReplacedFiles
from ...server.serving.disk_status import LOW_SPACE_BYTES, LOW_SPACE_SHARE
from .changes import Place, shown
from .evidence import Evidence, Sides
from .target import UnsafeKeyError

REMEMBERED_OBJECTS = 10_000
NO_ROOM = "its old copy would fill the disk. Make room, or enable versioning on the target"


class Saver:
    """Saves objects, and counts them in the state. Thread-safe. Methods raise one of FAILURES."""

    def __init__(self, sides: Sides) -> None:
        self._sides = sides
        # The request that follows can fail again and again, and must not fill the disk.
        self._saved: deque[tuple[Place, str]] = deque(maxlen=REMEMBERED_OBJECTS)

    def save(self, place: Place, remote: ObjectInfo, is_edit: bool, is_unknown: bool) -> None:
        """Save and flush an object. Of a file's many edits, only the latest is kept."""
        if (place, remote.etag) in self._saved:
            return
        root = self._sides.settings.options["data_dir"]
        total, _, free = shutil.disk_usage(root)
        if total and free - remote.size < min(total * LOW_SPACE_SHARE, LOW_SPACE_BYTES):
            raise ValueError(NO_ROOM)
        files = ReplacedFiles(root)
        keep = files.keep_edit if is_edit else files.keep_content
        try:
            path = keep(self._sides.target.download(place[0], remote), *place)
        except RemoteError as error:
            is_waived = error.code == ARCHIVED and self._sides.overwrites
            if is_waived or error.code == "ObjectCorrupted":
                return
            if error.code == ARCHIVED:
                error.message = "its copy is archived; --mirror-overwrite replaces it unsaved"
            raise
        self._saved.append((place, remote.etag))
        LOG.warning("mirror: the target's copy of %r is saved in %r", shown(place), path)
        fields = {"unknown_object": path} if is_unknown and not self._sides.overwrites else {}
        self._sides.queues.state.add("saved", 1, **fields)

    def save_original(self, place: Place) -> None:
        """Save the target's object for a renamed key, unless either side still keeps it."""
        target = self._sides.target
        with contextlib.suppress(UnsafeKeyError):  # it was never sent
            target.check_key(*place)
            found = object_of(target.current(*place))
            if not found or target.keeps(place[0], found):
                return
            local = existing(self._sides.store.stat_object, *place)
            if not (local and Evidence(self._sides, place, found).is_copy_of(local.etag)):
                # That key's own turn may pass the gate meanwhile, which leaves nothing to save.
                with contextlib.suppress(ObjectChangedError), tolerating("NoSuchKey"):
                    self.save(place, found, is_edit=False, is_unknown=False)
