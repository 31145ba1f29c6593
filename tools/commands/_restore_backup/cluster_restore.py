"""Restore a cluster's backup as the only node of a new cluster, which empty nodes can then join."""

import argparse
import functools
import os
import shlex
from collections.abc import Iterator

from .._backup import records
from .._backup.catalog import LOCK, METADATA, Manifest
from .._backup.cluster_damage import block_damage
from .._copying.cluster_files import (
    DATABASE,
    bucket_settings_in,
    database,
    store_block,
    take_access_keys,
)
from .._copying.new_cluster import found_cluster, node_options
from . import going_back
from .restoring import Restoring, count_line


class ClusterRestore(Restoring):
    """Copies the database and the blocks, and founds a cluster with them."""

    def __init__(self, options: argparse.Namespace, manifest: Manifest) -> None:
        if options.old_data_dir:
            raise ValueError(
                "a cluster's access keys come from its backup. Leave out --old-data-dir"
            )
        super().__init__(options, manifest)
        self._bucket_settings: dict[str, dict[str, str]] = {}
        self._access_keys: list[str] = []

    def copy(self) -> None:
        if not self.copy_file(METADATA, DATABASE):  # a policy or a lock could be missing
            raise ValueError("nothing can be restored without that file. Choose another backup")
        for name in self.manifest.files.keys() - {METADATA}:
            self.check_file(name)
        with database(f"{self.backup}/{METADATA}", "immutable=1") as db:
            self._bucket_settings = bucket_settings_in(db)
        self._access_keys = take_access_keys(self._bucket_settings)
        self._copy_blocks()
        cluster = found_cluster(self.root)
        self.continue_backups(records.Identity(self.manifest.lineage, cluster))

    def _copy_blocks(self) -> None:
        # Only a scratch directory among the backups shares their files. A node that is meant to
        # last needs copies of its own, and must not be able to write to the backups' files.
        destination = os.path.dirname(self.backup)
        is_among_backups = os.path.dirname(os.path.realpath(self.root)) == destination
        may_link = is_among_backups and os.path.exists(f"{destination}/{LOCK}")
        link_from = self.backup if may_link else ""
        keep = functools.partial(store_block, self.root, link_from=link_from)
        self.check(lambda: block_damage(self.backup, self.tally, keep))

    def change_lines(self) -> Iterator[str]:
        for bucket, settings in self._bucket_settings.items():
            summary = self.manifest.buckets[bucket]
            yield count_line(bucket, summary)
            for line in going_back.setting_lines(bucket, settings, summary):
                yield f"  {line}"
        yield from going_back.returning_keys(self._access_keys)

    def next_steps(self) -> Iterator[str]:
        needed = shlex.join(node_options(self._bucket_settings.values()))
        options = f"{needed} --data-dir={shlex.quote(self.root)}"
        yield f"Start a new cluster with {options} and a new --cluster-secret."
        yield "  If the old nodes ran as `zs3 server`, start each node with `zs3 server` too."
        yield "  Then add empty nodes with that secret."
        yield "  It writes to any --mirror or event target, so leave those out in a rehearsal."
        yield "  Don't back up a rehearsal to this destination: its old data would look newest."
