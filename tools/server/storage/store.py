"""The store of a standalone server: zs3.FileStore, with versions, changes in place and batches."""

import contextlib
import copy
import errno
import functools
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import cast

from zs3 import (
    SMALL_BYTES,
    UPLOADS,
    BucketInfo,
    Condition,
    Content,
    Deletion,
    FileContent,
    FileStore,
    NewValue,
    ObjectInfo,
    S3Error,
    read_settings,
    sorted_names,
    sync,
    unix_time,
    verify_source,
    with_change,
    write_settings,
)

from ..api import ServerApi
from .version_reads import FileVersions
from .versioned_files import VersionedFiles

NEEDS = "zs3-needs-"  # a bucket with the setting NEEDS + NAME requires --extension=NAME
# A bucket's quota in bytes, which the extension usage enforces. The setting has another name than
# that extension, because 2.0.0 has the extension too, and would ignore the quota.
QUOTA = f"{NEEDS}quota"


def needed_extensions(settings: Iterable[str]) -> list[str]:
    """Return the extensions without which a bucket with these settings must not be served."""
    needs = (name for name in settings if name.startswith(NEEDS))
    return ["usage" if name == QUOTA else name.removeprefix(NEEDS) for name in needs]


def missing_extension(bucket: BucketInfo, extensions: Collection[str]) -> str:
    """Return the option for an extension that a bucket needs, if it is not among these, or ""."""
    for name in needed_extensions(bucket.settings):
        if name not in extensions:
            return f"--extension={name}"
    return ""


def check_served(bucket: BucketInfo, api: ServerApi) -> None:
    """Raise NotImplemented if this server would ignore a bucket's configuration."""
    if missing := missing_extension(bucket, api.extensions):
        raise S3Error("NotImplemented", f"This bucket can only be served with {missing}.")


class ServerStore(FileStore):
    """Opens a data directory. Raises OSError if a bucket needs an extension that `api` lacks.

    For example, serving a bucket without Object Lock would let locked objects be deleted.
    """

    files: VersionedFiles

    def __init__(
        self, root: str, fsync: bool = False, api: ServerApi | None = None, read_only: bool = False
    ) -> None:
        super().__init__(root, fsync, (api and api.files_class) or VersionedFiles, read_only)
        self.versions = FileVersions(self)
        with contextlib.ExitStack() as opened:
            opened.callback(self.close)
            for info in self.list_buckets():
                if missing := missing_extension(info, api.extensions if api else ()):
                    problem = f"one of its buckets requires {missing} ({info.name})"
                    raise OSError(errno.EPERM, problem)
            opened.pop_all()

    def close(self) -> None:
        self.files.directories.close()
        super().close()

    def upload_ids(self, bucket: str) -> set[str]:
        if os.path.exists(f"{self._root}/.keys/{UPLOADS}"):  # some paths were too long for the disk
            return super().upload_ids(bucket)
        names = sorted_names(self.files.directory(bucket, UPLOADS))
        return {name[:-1] for name in names if name.endswith("/")}

    def change(self, bucket: str, key: str, name: str, value: NewValue) -> None:
        files = self.files
        if key:
            files.bucket_status(bucket)
            change = functools.partial(files.change, name=name, value=value)
            with self.lock(bucket, key):
                if not files.find(bucket, key, change):
                    raise S3Error("NoSuchKey", Key=key)
            return
        with files.lock("bucket"):
            info = self.stat_bucket(bucket)
            settings = with_change(read_settings(files.settings_path(bucket)), name, value)
            # The mtime is the creation date. A new fraction shows rsync that the file has changed.
            mtime = int(info.created) + unix_time() % 1
            write_settings(files.settings_path(bucket), settings, sync, mtime)  # always flushed
        files.stamps.note_change(bucket, name)

    def kept_info(self, bucket: str, key: str, content: Content) -> ObjectInfo | None:
        """A large object that is copied onto itself keeps its digests, unless it has versions.

        That is how clients change metadata. Nothing has to read the content, and bit rot in it
        stays detectable. A file from another program has no digests yet.
        """
        assert isinstance(content, FileContent) and content.origin  # from open_object
        _, source_bucket, info = content.origin
        is_kept = (source_bucket, info.key) == (bucket, key) and info.size > SMALL_BYTES
        if is_kept and not info.is_foreign and not self.files.versioning_for_write(bucket):
            return replace(info, upload_id="")
        return None

    def copy_object(
        self,
        bucket: str,
        key: str,
        content: Content,
        describe: Callable[[], ObjectInfo],
        condition: Condition,
    ) -> ObjectInfo:
        """Like FileStore.copy_object, but replace only the metadata if that is enough."""
        if not (kept := self.kept_info(bucket, key, content)):
            return super().copy_object(bucket, key, content, describe, condition)
        self._check(condition, bucket, key)  # as in write(), first without the lock
        info = describe()
        with self.lock(bucket, key):
            self._check(condition, bucket, key)
            status = cast(FileContent, content).status
            is_versioned = self.files.versioning_for_write(bucket)
            if not is_versioned and (renewed := self.files.renew(bucket, info, status)):
                return renewed
        verify_source(kept, content)
        return super().copy_object(bucket, key, content, lambda: info, condition)

    @contextlib.contextmanager
    def deleting(self, bucket: str, wanted: Sequence[Deletion]) -> Iterator[ServerStore]:
        """Yield a view of the store in which these deletions share their flushes."""
        view = copy.copy(self)
        with self.files.deleting(bucket, wanted) as view.files:
            view.versions = FileVersions(view)
            yield view
