"""Works out the commands with which a returning node contributes its changes."""

import heapq
import itertools
import re
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, cast

import zs3
import zs3_dist
from zs3 import LOG, UPLOADS, VersionName
from zs3_dist import AFTER_ALL, Log, Message, Value, current_revision, revision

from ...server.features.public_access import public_grants
from ..database.access_keys import ACCOUNTS, KEYS_BUCKET, StoredKeys
from ..database.protections import (
    BLOCK_ALL,
    LEGAL_HOLD,
    LOCK_SETTING,
    RETENTION,
    VERSIONING_SETTINGS,
    bucket_settings,
    is_locked,
    public_policy,
    settings_related_to,
    weakens_lock,
)
from ..database.replaceable_log import ReplaceableLog
from .access_keys import merge_keys, unmerged
from .conflicts import conflict_key, is_duplicate
from .history import UNRELATED, Change, History, last_common_position


class SetAside(NamedTuple):
    """A change of a returning node that the cluster does not get."""

    bucket: str
    key: str
    what: str
    reason: str
    name: str = ""  # the version whose content must be saved, if any


CHANGED_BY_CLUSTER = "the cluster has changed it too"
MAYBE_CHANGED = "the cluster's log is too short to show whether the cluster has changed it too"
LOCK_IS_KEPT = "a lock is never weakened"
NOT_ACKNOWLEDGED = "this node had not finished joining, so it acknowledged no change"
MAYBE_LOST = "this node may have lost it to corruption instead"


@dataclass
class KeyState:
    """What the two sides have under one key."""

    bucket: str
    key: str
    ours: dict[VersionName, Value]  # the returning node's versions by name, newest first
    theirs: dict[VersionName, Value]  # the cluster's versions
    label: str  # identifies `ours`, and is part of the ID of each command for this key
    our_changes: list[Change]
    their_changes: list[Change]
    is_untouched: bool  # whether the cluster is known to have left the key alone

    def is_shared(self, name: VersionName) -> bool:
        """Return whether both sides have this version, perhaps with different headers.

        The name is not enough: a node whose clock is behind derives it from the previous version,
        so both sides can give the same name to different objects."""
        if name not in self.ours or name not in self.theirs:
            return False
        ours = self.ours[name]["info"]
        theirs = self.theirs[name]["info"]
        return bool(ours["etag"] == theirs["etag"] and ours["modified"] == theirs["modified"])

    def has_all_of_theirs(self) -> bool:
        """Return whether the returning node has every version that the cluster has."""
        return all(map(self.is_shared, self.theirs))


class Merge:
    """Works out which changes a returning node contributes to the log that the cluster keeps.

    `own` is the node's log, and `kept` is a private copy of the cluster's log. `send_blocks` copies
    the blocks of a version to the cluster, and returns False if a block cannot be found.

    Each command applies only if its subject is still as it is in `kept`. Its ID is derived from the
    change, so a change is applied once, even if the merge is repeated or several nodes bring it.

    *Ours* means the returning node's, and *theirs* the cluster's. The *fork* is the last position
    that both logs share. A *label* in a command's ID identifies the state that the command brings,
    so that a repeated merge does not take its own commands for changes of the cluster.

    A *history* has one side's changes since the fork, and is *whole* if it lacks no entry. A change
    of ours that the cluster does not get is *set aside* for the operator."""

    def __init__(
        self, own: Log, kept: ReplaceableLog, send_blocks: Callable[[Value], bool], now: float
    ) -> None:
        self.own = own
        self.kept = kept
        self.send_blocks = send_blocks
        self.now = now  # decides which retention periods have ended
        self.is_move = own.cluster != kept.cluster  # a single node moves into another cluster
        self.fork = UNRELATED if self.is_move else last_common_position(own, kept)
        # The prefix of this merge's command IDs. In a move, it has this node's ID, which lets
        # `do_join` delete the commands' results later. Otherwise, it is the same on all nodes,
        # because several nodes may bring the same change.
        self.id_prefix = f"bring {own.meta('node') if self.is_move else 'change'}"
        self.our_history = History(own, self.fork)
        self.their_history = History(kept, self.fork)
        # If only the cluster's log has all entries since the fork, our changes are inferred: every
        # difference that those entries do not explain is ours.
        self.infers_changes = self.their_history.is_whole and not self.our_history.is_whole
        self.conflict_reason = (
            CHANGED_BY_CLUSTER if self.their_history.is_whole or self.is_move else MAYBE_CHANGED
        )
        # A row's *stamp* is the log position at which it was created (see STAMP_SHIFT). Rows
        # created up to this position may have no stamp.
        self.last_unstamped = int(own.meta("unstamped") or 0)
        # The position at which an operator accepted a loss of this node's metadata, or 0 if never.
        loss_position = int(own.meta("lossy") or 0)
        self.has_lost_rows = loss_position > max(0, self.fork)  # only a loss after the fork counts
        self.set_aside: list[SetAside] = []  # our changes that the cluster does not get
        # Buckets where the cluster's lifecycle rules won over ours, and could delete our objects.
        self.expiring: set[str] = set()

    def commands(self) -> Generator[Message]:
        """Yield the commands to propose, in order, and list unmerged changes in `set_aside`."""
        # In a move to another cluster, all our versions count as new, so no history is needed.
        knows_all_our_changes = self.our_history.is_whole or self.is_move
        if not knows_all_our_changes:
            what = "any older change, other than a new object, that conflicts with the cluster"
            reason = "this node's log is too short to list such changes"
            self.set_aside.append(SetAside("", "", what, reason))
        with self.kept.trial():  # the commands are applied to `kept`, and rolled back at the end
            for bucket in self.own.bucket_names():
                yield from self._merge_bucket(bucket)
            for bucket, key in self._keys():
                yield from self._merge_key(bucket, key)
            for bucket in self.kept.bucket_names():
                if self.own.bucket(bucket) is None:
                    yield from self._delete_bucket(bucket)

    def _keys(self) -> Iterator[tuple[str, str]]:
        """Yield the bucket and key of every object that this node may have changed."""
        if self.our_history.is_whole:
            yield from sorted((bucket, key) for bucket, key in self.our_history.changes if key)
            return
        # Without the whole history, any key of either side may have changed.
        for bucket in sorted({*self.own.bucket_names(), *self.kept.bucket_names(), UPLOADS}):
            our_keys = (row.key for row in self.own.scan(bucket, every=True))
            their_keys = (row.key for row in self.kept.scan(bucket, every=True))
            for key, _ in itertools.groupby(heapq.merge(our_keys, their_keys)):  # each key once
                yield bucket, key

    def _was_applied(self, change: Sequence[object]) -> bool:
        """Return whether an earlier merge has applied this change."""
        # The ID of each command for this change begins with the prefix and a hash of the change.
        results = self.kept.results_from(f"{self.id_prefix} {revision(change)}")
        # With one of these results, the command had no effect, and may be proposed again.
        no_effect = "has_changed|NoSuchBucket|NotEmpty"
        return any(not re.search(no_effect, result) for result in results)

    def _propose(self, change: Sequence[object], label: str, *steps: Message) -> Iterator[Message]:
        """Yield one command with these steps, or set them aside if they cannot be trusted.

        `change` is a list of values that identifies the change in every merge. The steps are also
        applied to the private copy `kept`, so that later decisions see their effect."""
        if self._was_applied(change):
            return
        is_deletion = steps[-1]["do"] in ("erase", "drop")  # of a version, or of a bucket
        # Until a quorum has checked (*confirmed*) our log, no client was told that a change had
        # succeeded. And if we have lost metadata, what looks like a deletion may be a lost row.
        if not self.own.is_confirmed or (is_deletion and self.has_lost_rows):
            what = "a deletion" if is_deletion else "a change"
            reason = MAYBE_LOST if self.own.is_confirmed else NOT_ACKNOWLEDGED
            first = steps[0]
            self.set_aside.append(SetAside(first["bucket"], first.get("key", ""), what, reason))
            return
        for step in steps:
            if "key" in step:
                # Like If-Match: the step has no effect if a client changes its subject first.
                step["seen"] = current_revision(self.kept, step)
            zs3_dist.apply_command(self.kept, step)
        # `_was_applied` recognizes the change by the start of this ID. The position at its end lets
        # a command that had no effect be retried: the same ID would only get its first result.
        command_id = f"{self.id_prefix} {revision(change)} {label} {self.kept.applied.position}"
        yield {"do": "all", "id": command_id, "commands": steps}

    # --- Buckets ---

    def _bucket_label(self, bucket: str) -> str:
        """Return the label of the commands that bring our state of a bucket."""
        return revision([bucket, self.own.bucket(bucket)])

    def _their_bucket_changes(self, bucket: str) -> list[Change]:
        """Return the cluster's changes to a bucket, except for what this merge has brought."""
        return self.their_history.of(bucket, without=self._bucket_label(bucket))

    def _has_changed_settings(self, bucket: str, names: Collection[str]) -> bool:
        """Return whether the cluster is known to have changed these settings or the bucket."""
        changes = self._their_bucket_changes(bucket)
        return any(change.replaces_bucket() or change.name in names for change in changes)

    def _merge_bucket(self, bucket: str) -> Iterator[Message]:
        """Yield commands that create our bucket in the cluster, or merge the bucket's settings."""
        record = cast(Value, self.own.bucket(bucket))
        our_changes = self.our_history.of(bucket)
        creation_position = self.own.stamp_of(bucket)
        is_new = creation_position > self.fork or any(map(Change.replaces_bucket, our_changes))
        their_record = self.kept.bucket(bucket)
        if their_record is not None and bucket == KEYS_BUCKET:
            if is_new or our_changes or not self.our_history.is_whole:
                yield from self._merge_access_keys(record["settings"], their_record["settings"])
        elif their_record is not None:
            names = record["settings"].keys() | their_record["settings"].keys()
            # These come first, and in this order, because Object Lock needs versioning.
            first = [name for name in VERSIONING_SETTINGS if name in names]
            for name in [*first, *sorted(names.difference(first))]:
                we_set_it = is_new or any(change.name == name for change in our_changes)
                yield from self._merge_setting(bucket, name, record["settings"], we_set_it)
        elif (is_new or self.infers_changes) and not self._their_bucket_changes(bucket):
            # We created the bucket after the fork. With `infers_changes`, our history has gaps,
            # but theirs is whole: they have not deleted the bucket, so we must have created it.
            step = {"do": "create", "bucket": bucket, "record": record}
            change_identity = ["create", bucket, record["created"]]
            yield from self._propose(change_identity, self._bucket_label(bucket), step)
        elif is_new or our_changes:
            self.set_aside.append(SetAside(bucket, "", "the bucket", "the cluster has deleted it"))

    def _merge_access_keys(
        self, our_settings: Mapping[str, str], their_settings: Mapping[str, str]
    ) -> Iterator[Message]:
        """Yield a command that adds our changes to the cluster's stored access keys."""
        ours = StoredKeys.parse(our_settings[ACCOUNTS])
        theirs = StoredKeys.parse(their_settings[ACCOUNTS])
        if merged := merge_keys(ours, theirs, self.is_move):
            step = {"do": "set", "bucket": KEYS_BUCKET, "key": "", "name": ACCOUNTS}
            change = [KEYS_BUCKET, ours.last_change()]
            label = self._bucket_label(KEYS_BUCKET)
            yield from self._propose(change, label, step | {"value": merged.text()})
        # Only the last round of a merge reports, and by then the cluster has the merged keys.
        for what, reason in unmerged(ours, theirs, self.is_move):
            self.set_aside.append(SetAside("", "", what, reason))

    def _merge_setting(
        self, bucket: str, name: str, settings: Mapping[str, str], is_ours: bool
    ) -> Iterator[Message]:
        """Yield a command that gives the cluster our value of a bucket setting, if we changed it.

        `settings` are our settings of the bucket. `is_ours` says that this node is known to have
        set the value. A change that conflicts with the cluster is set aside instead."""
        their_settings = bucket_settings(self.kept, bucket)
        value = settings.get(name, "")
        # With `infers_changes`, our history has gaps, but the cluster's is whole. If the cluster
        # has not changed the setting, a difference must then be our change.
        is_inferred = self.infers_changes and not self._has_changed_settings(bucket, [name])
        is_our_change = is_ours or is_inferred
        if value == their_settings.get(name, "") or not is_our_change:
            return
        if reason := self._setting_conflict(bucket, name, value):
            self.set_aside.append(SetAside(bucket, "", f"the setting {name}", reason))
            if name == "lifecycle" and "<Status>Enabled<" in their_settings.get(name, ""):
                self.expiring.add(bucket)  # the cluster's rules could delete our new objects
            return
        step = {"do": "set", "bucket": bucket, "key": "", "name": name, "value": value}
        change = [self.fork, bucket, name, value]  # determines the command's ID
        yield from self._propose(change, self._bucket_label(bucket), step)

    def _setting_conflict(self, bucket: str, name: str, value: str) -> str:
        """Return why the cluster does not get our value of a bucket setting, or "" if it does.

        An empty `value` removes the setting. VERSIONING_SETTINGS include Object Lock."""
        theirs = bucket_settings(self.kept, bucket)
        if name in VERSIONING_SETTINGS and name not in theirs:
            # These settings cannot be removed, so adding ours undoes no removal by the cluster. But
            # Object Lock needs enabled versioning, which the cluster may have suspended.
            can_add = name == zs3.VERSIONING or theirs.get(zs3.VERSIONING) == zs3.ENABLED
            return "" if can_add else CHANGED_BY_CLUSTER
        if name in VERSIONING_SETTINGS and (LOCK_SETTING in theirs or not value):
            return "versioning and Object Lock are never weakened"
        # After a loss of metadata, our value may be outdated. Only blocking public access is safe.
        if self.has_lost_rows and value != BLOCK_ALL:
            return MAYBE_LOST
        related = settings_related_to(name)
        cluster_may_have_changed = (
            self._has_changed_settings(bucket, related) or not self.their_history.is_whole
        )
        return self.conflict_reason if cluster_may_have_changed else ""

    def _is_bucket_untouched(self, bucket: str) -> bool:
        """Return whether the cluster is known to have left a bucket and its settings alone."""
        return self.their_history.is_whole and not self._their_bucket_changes(bucket)

    def _was_deleted_here(self, bucket: str) -> bool:
        """Return whether this node has deleted a bucket that it lacks, rather than never had it."""
        is_inferred = self.infers_changes and self._is_bucket_untouched(bucket)
        return bool(self.our_history.of(bucket)) or is_inferred

    def _delete_bucket(self, bucket: str) -> Iterator[Message]:
        """Delete a bucket that only the cluster has, if this node has deleted it."""
        if not self._was_deleted_here(bucket):
            return
        is_untouched = self._is_bucket_untouched(bucket)
        is_empty = not any(self.kept.scan(bucket, every=True))
        if is_untouched and is_empty:
            step = {"do": "drop", "bucket": bucket}
            change_id = [self.fork, "drop", bucket]
            yield from self._propose(change_id, self._bucket_label(bucket), step)
        else:
            what = "the deletion of the bucket"
            self.set_aside.append(SetAside(bucket, "", what, self.conflict_reason))

    # --- Objects ---

    def _merge_key(self, bucket: str, key: str) -> Iterator[Message]:
        """Merge the versions of one key: new versions, then headers, then deletions."""
        ours = {row.name: row.value for row in self.own.versions(bucket, key)}
        theirs = {row.name: row.value for row in self.kept.versions(bucket, key)}
        # In a *move*, this node comes from another cluster, so a key that it lacks is no deletion.
        if ours == theirs or (self.is_move and (not ours or is_duplicate(ours, theirs))):
            return
        label = revision([bucket, key, ours])
        their_changes = self.their_history.of(bucket, key, without=label)
        is_untouched = (
            self.their_history.is_whole
            and not their_changes
            and not self._has_changed_settings(bucket, VERSIONING_SETTINGS)
        )
        our_changes = self.our_history.of(bucket, key)
        state = KeyState(bucket, key, ours, theirs, label, our_changes, their_changes, is_untouched)
        set_aside_before = len(self.set_aside)
        for name in reversed(ours):  # oldest first
            if not state.is_shared(name):
                yield from self._add_version(state, name)
        none_was_set_aside = len(self.set_aside) == set_aside_before
        for name in filter(state.is_shared, ours):
            yield from self._merge_headers(state, name)
        if none_was_set_aside:  # otherwise, an old version may be all that is left of the object
            yield from self._delete_versions(state)

    def _is_ours(self, state: KeyState, name: VersionName) -> bool | None:
        """Return whether this node created a version after the fork, or None if it can't tell.

        The cluster lacks the version, so if it is from before the fork, the cluster deleted it."""
        # In a move to another cluster, the logs share nothing, so every version is new.
        if self.is_move or any(change.name == name for change in state.our_changes):
            return True
        # A row's stamp is the position of the entry that created it. Old releases wrote no stamps,
        # so their rows may be from any position up to `last_unstamped`.
        created_at = self.own.stamp_of(state.bucket, state.key, name)
        has_stamp = created_at > self.last_unstamped
        if has_stamp:
            return created_at > self.fork
        if self.last_unstamped <= self.fork:
            return False
        # A history is whole if its log still has every entry since the fork.
        if self.our_history.is_whole:
            return False  # `our_changes` would list a new version
        if self.their_history.is_whole and not state.their_changes:
            return True  # `their_changes` would list the deletion of an old version
        return None

    def _add_version(self, state: KeyState, name: VersionName) -> Iterator[Message]:
        """Add a version that only this node has, unless the cluster has deleted it."""
        bucket = state.bucket
        value = state.ours[name]
        info = value["info"]
        change_identity = ["add", bucket, state.key, name, info["etag"], info["modified"]]
        is_new = self._is_ours(state, name)  # whether it is from after the fork; None if unknown
        # If the cluster lacks a version from before the fork, it has deleted that version. But if
        # this node has lost metadata, a new version can look old, so it is set aside below.
        was_deleted_by_cluster = is_new is False and not self.has_lost_rows
        if was_deleted_by_cluster or self._was_applied(change_identity):
            return
        target = self._place_version(state, name)  # a conflict can move it to another key
        if reason := self._obstacle_to_adding(state, name, is_known_new=bool(is_new)):
            self._set_version_aside(state, name, reason)
        elif target is None:
            self._set_version_aside(state, name, self.conflict_reason)
        elif not self.send_blocks(value):
            self._set_version_aside(state, name, "no reachable node has all of its blocks")
        else:
            key, new_name = target
            steps = self._steps_to_add(bucket, key, new_name, value)
            if key != state.key:
                LOG.warning("rejoin: bucket %s: %r is kept as %r", bucket, state.key, key)
            yield from self._propose(change_identity, state.label, *steps)

    def _obstacle_to_adding(self, state: KeyState, name: VersionName, is_known_new: bool) -> str:
        """Return why the cluster must not get our version `name`, even under another key, or "".

        `is_known_new` says that the version is known to be our change since the fork."""
        if not self.own.is_confirmed:  # this node has never acknowledged a write
            return NOT_ACKNOWLEDGED
        if not is_known_new:
            return "the logs are too short to show whether the cluster has deleted it"
        if self.kept.bucket(state.bucket) is None:
            return "the cluster has deleted the bucket"
        if not name.is_marker and self._may_expose(state.bucket, state.ours[name]):
            return "the cluster's configuration of the bucket could make it public"
        if state.bucket in self.expiring:
            return "the cluster has kept lifecycle rules that could delete it"
        return ""

    def _set_version_aside(self, state: KeyState, name: VersionName, reason: str) -> None:
        """Note that the cluster does not get a version, so that `Rejoin` saves its content."""
        if name.is_marker:
            self.set_aside.append(SetAside(state.bucket, state.key, "a delete marker", reason))
        else:
            what = f"the version {name.id}"
            self.set_aside.append(SetAside(state.bucket, state.key, what, reason, name))

    def _may_expose(self, bucket: str, value: Value) -> bool:
        """Return whether a version could be public in the cluster, although it is private here."""
        ours = bucket_settings(self.own, bucket)
        theirs = bucket_settings(self.kept, bucket)
        their_public_policy = public_policy(bucket, theirs)
        our_public_policy = public_policy(bucket, ours)
        if their_public_policy and their_public_policy != our_public_policy:
            return True  # their policy may expose keys that our policy does not
        headers = value["info"].get("headers", {})
        return bool(public_grants(theirs, headers) and not public_grants(ours, headers))

    def _steps_to_add(
        self, bucket: str, key: str, name: VersionName, value: Value
    ) -> list[Message]:
        """Return the commands that give a key a version with exactly this name.

        The command "bring" stores a version under any name, but also creates the bucket again if a
        client has just deleted it. So the first version of a key gets an ordinary "write" instead,
        provided that "write", which builds the name itself, would arrive at the same name."""
        subject = {"bucket": bucket, "key": key}
        is_null = name.id == "null"
        write_creates_null = zs3.writes_null(self.kept.versioning(bucket))
        write_keeps_name = (is_null == write_creates_null) and not name.is_marker
        if write_keeps_name and self.kept.find(bucket, key) is None:
            fields = {"value": value, "moment": name.time, "token": name.token}
            return [{"do": "write", **subject, **fields}]
        bring = {"do": "bring", **subject, "name": name, "value": value}
        if is_null and self.kept.find(bucket, key, "null"):  # a key has at most one null version
            return [{"do": "erase", **subject, "version": "null"}, bring]
        return [bring]

    def _place_version(self, state: KeyState, name: VersionName) -> tuple[str, VersionName] | None:
        """Return the key and name that our version gets in the cluster, or None if none fits.

        A version that conflicts with the cluster's versions must not hide them. So it becomes a
        noncurrent version, or moves to a new key that `conflict_key` derives."""
        is_null = name.id == "null"  # the only version ID in a bucket without versioning
        is_versioned = zs3.VERSIONING in bucket_settings(self.kept, state.bucket)
        fits_bucket = is_versioned or (is_null and not name.is_marker)
        if fits_bucket and self._is_uncontested(state, is_null):
            return state.key, name
        if name.is_marker or state.bucket == UPLOADS:
            return None  # a delete marker or an unfinished upload is useless under another key
        if is_versioned and not is_null:
            their_latest = min(state.theirs, default=AFTER_ALL)  # names sort from newest to oldest
            is_older = name > their_latest
            if is_older and name not in state.theirs:
                return state.key, name  # it becomes a noncurrent version
            our_latest = min(state.ours)  # so that all of our versions get the same new key
            return conflict_key(state.key, our_latest), name
        # Otherwise, it becomes the null version of a new key, unless that key is taken.
        key = conflict_key(state.key, name)
        null_name = VersionName.of(name.time, zs3.NULL)
        return None if self.kept.find(state.bucket, key) else (key, null_name)

    def _is_uncontested(self, state: KeyState, is_null: bool) -> bool:
        """Return whether adding our version would undo no change or Object Lock of the cluster.

        `is_null` means that its version ID is "null", so it replaces the cluster's null version."""
        if not state.their_changes and state.has_all_of_theirs():
            return True  # we have all of the cluster's versions, so our version only adds to them
        # Otherwise, the cluster must be known not to have changed the key: `is_untouched`.
        if is_null and (their_null_version := self.kept.find(state.bucket, state.key, "null")):
            their_value = their_null_version.value
            return state.is_untouched and not is_locked(their_value, self.now)
        return state.is_untouched

    def _merge_headers(self, state: KeyState, name: VersionName) -> Iterator[Message]:
        """Merge the tags, ACL and locks of a version that both sides have."""
        version = name.id
        ours = state.ours[name]["info"].get("headers", {})
        theirs = state.theirs[name]["info"].get("headers", {})

        def may_have_set(changes: Iterable[Change], header: str) -> bool:
            # A command without a version ID meant the latest version, which may be this version.
            return any(c.name == header and c.version in ("", version) for c in changes)

        for header in sorted(ours.keys() | theirs.keys()):
            value = ours.get(header, "")
            their_value = theirs.get(header, "")
            they_may_have_set = may_have_set(state.their_changes, header)
            # With `infers_changes`, our history has gaps: if they did not set the header, we did.
            is_inferred = self.infers_changes and not they_may_have_set
            is_ours = may_have_set(state.our_changes, header) or is_inferred
            if value == their_value or not is_ours:
                continue
            if reason := self._header_conflict(header, their_value, value, they_may_have_set):
                what = f"{header} of the version {version}"
                self.set_aside.append(SetAside(state.bucket, state.key, what, reason))
            else:
                step = {"do": "set", "bucket": state.bucket, "key": state.key, "version": version}
                step |= {"name": header, "value": value}
                change = [self.fork, state.bucket, state.key, name, header, value]
                yield from self._propose(change, state.label, step)

    def _header_conflict(self, header: str, theirs: str, ours: str, is_contested: bool) -> str:
        """Return why the cluster does not get our value of a header, or "".

        `is_contested` says that an entry in the cluster's log may have set the header too."""
        if weakens_lock(header, theirs, ours):
            return LOCK_IS_KEPT
        if header == RETENTION or (header == LEGAL_HOLD and ours == "ON"):
            return ""  # a stricter lock always wins
        if self.has_lost_rows:
            return MAYBE_LOST
        cluster_may_have_set_it = is_contested or not self.their_history.is_whole
        return self.conflict_reason if cluster_may_have_set_it else ""

    def _delete_versions(self, state: KeyState) -> Iterator[Message]:
        """Delete the versions that this node has deleted since the fork, oldest first."""
        bucket = state.bucket
        key = state.key
        if not state.is_untouched:  # the cluster may have changed the key, so delete nothing
            we_have_deleted = any(map(Change.is_deletion, state.our_changes))
            if we_have_deleted and not state.has_all_of_theirs():
                self.set_aside.append(SetAside(bucket, key, "a deletion", self.conflict_reason))
            return
        for _, name, value in reversed(list(self.kept.versions(bucket, key))):
            if name in state.ours:
                continue
            created_at_position = self.kept.stamp_of(bucket, key, name)
            if created_at_position > self.fork:  # this node has never had the version
                continue
            version = name.id
            if is_locked(value, self.now):
                what = f"the deletion of the version {version}"
                self.set_aside.append(SetAside(bucket, key, what, LOCK_IS_KEPT))
            else:
                step = {"do": "erase", "bucket": bucket, "key": key, "version": version}
                yield from self._propose(["erase", bucket, key, name], state.label, step)
