// Deletes files, versions and buckets, and restores versions.

const UNDO_SECONDS = 60;

/** Delete objects or versions in batches, and return the new delete markers. */
async function deleteInBatches(entries, title, objects) {
  const batches = [];
  for (let start = 0; start < objects.length; start += MAX_DELETED_KEYS) {
    const batch = objects.slice(start, start + MAX_DELETED_KEYS);
    batches.push({ name: batch[0].name, objects: batch });
  }
  const markers = [];
  await changeEntries(entries, title, batches, async (batch) => {
    markers.push(...(await deleteObjects(batch.objects)));
  });
  return markers;
}

/** Return what to delete. Old versions come first, or they would briefly become current. */
function deletionsFor(objects) {
  const deletions = objects.flatMap(({ name, versionIds }) =>
    versionIds ? versionIds.map((version) => ({ name, version })) : [{ name }],
  );
  return deletions.reverse();
}

function deletionWarning(entries, objects, isRecoverable) {
  const labels = entries.map((entry) => entry.label);
  const outcome = isRecoverable ? "This can be undone." : "This cannot be undone.";
  return `${formatNames(labels, objects.length)}\n${outcome}`;
}

function offerUndo(count, markers) {
  const undo = () => deleteInBatches([], "Restoring", markers);
  const line = addToDock(element("div", {}, `${count.toLocaleString()} deleted`), { Undo: undo });
  sleep(UNDO_SECONDS).then(() => line.remove());
}

/** Return whether the bucket will keep a version. Asks again, because "Undo" depends on it. */
async function isDeletionRecoverable([entry]) {
  if (entry.versionIds || !view.access.versioning) {
    return false;
  }
  const access = await getAccess(bucketOf(entry.name));
  return access.versioning === "Enabled";
}

/** Delete files, folders or versions. Asks first, unless the user can undo it with one click. */
async function deleteFiles(entries) {
  const isAdmin = may("admin"); // read this now: the user may open another bucket meanwhile
  const isRecoverable = await isDeletionRecoverable(entries);
  const canUndo = isRecoverable && isAdmin;
  const objects = await objectsIn(entries);
  const warning = deletionWarning(entries, objects, isRecoverable);
  if (!canUndo && !(await ask("Delete?", [warning], ["Delete", "Cancel"]))) {
    return;
  }
  const markers = await deleteInBatches(entries, "Deleting", deletionsFor(objects));
  if (canUndo) {
    offerUndo(objects.length, markers);
  }
}

function confirmBucketDeletion(bucket, versions) {
  const warning = deletionWarning([bucket], versions, false);
  if (versions.length === 0) {
    return ask("Delete?", [warning], ["Delete", "Cancel"]);
  }
  const label = `${warning}\nTo confirm, type ${bucket.label}`;
  return askForName("Delete", { label, pattern: bucket.label.replaceAll(".", "\\.") });
}

/** Delete a bucket with all of its objects and versions. */
async function deleteBucket(bucket) {
  const versions = await readAllPages(newListing(bucket.name, "history"));
  if (await confirmBucketDeletion(bucket, versions)) {
    await deleteInBatches([bucket], "Deleting", deletionsFor(versions));
    await send("DELETE", bucket.name).finally(reloadView);
  }
}

function deleteEntries(entries) {
  return view.folder ? deleteFiles(entries) : deleteBucket(entries[0]);
}

/** Return the delete markers that are newer than a deleted file's last version. */
function markersHiding({ name, version, versionIds }) {
  const markerIds = versionIds.slice(0, versionIds.indexOf(version));
  return markerIds.map((id) => ({ name, version: id }));
}

/** Make versions current again. Only an admin may remove delete markers; others make a copy. */
async function restore(entries) {
  const files = entries.filter((entry) => entry.version); // the others have only delete markers
  const replacesCurrent = view.mode === "versions" && view.access.versioning === "Suspended";
  if (replacesCurrent && !(await ask("Replace?", [files[0].name], ["Replace", "Cancel"]))) {
    return;
  }
  const markers = files.flatMap(markersHiding);
  if (markers.length > 0 && may("admin")) {
    await deleteInBatches(entries, "Restoring", markers);
  } else {
    await changeEntries(entries, "Restoring", files, (file) => copyObject(file, file.name));
  }
}
