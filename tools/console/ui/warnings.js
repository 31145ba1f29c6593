// Decides what the user must be told before a change: that it publishes, expires, evicts or
// destroys something. `before` is a file's state, and `after` is a forecast: see s3/forecasts.js.

const PUBLIC_RANKS = { no: 0, partly: 1, yes: 2 };
const DISK_BLOCK_BYTES = 4096; // eviction counts whole blocks
const UNKNOWN_OUTCOME = "Unless the bucket has versioning, this cannot be undone.";
const WARNINGS = {
  yes: "Anyone will be able to read this without signing in:",
  partly: "The bucket policy will let some clients read this without signing in:",
  unpublishes: "This will no longer be public, so its public link will stop working:",
  unknownAcl: "You cannot read the version, so its own ACL may make this public:",
  unchecked: "The check was denied, so this may be public or expire again:",
  nullVersion: "Versioning is suspended, so a previous version of this is deleted permanently:",
};
// By the `lock` of a file that gets a new version.
const LEFT_LOCK_WARNINGS = {
  yes: "The lock stays on the previous version of this file:",
  maybe: "If this file is locked, the lock stays on its previous version:",
};

function describeEviction(bytes) {
  return `To stay within ${formatBytes(bytes)}, this bucket deletes its least recently used files.`;
}

/** Return whether a value of publicAccess allows more than another. Unknown counts as "no". */
function isMorePublic(access, other) {
  return PUBLIC_RANKS[access ?? "no"] > PUBLIC_RANKS[other ?? "no"];
}

/** Return the publicAccess that the page shows as the badge of a folder's bucket. */
function badgeOf(folder) {
  const shown = view.folder ? view.access : view.listing.entries.get(folder)?.access;
  return shown?.publicAccess ?? "no";
}

function isKeptPrivate({ acl, isUnreadable }) {
  return isUnreadable || (Boolean(acl) && !isPublicAcl(acl));
}

/**
 * Return a warning if a file will be public, unless the badge has told the user so.
 *
 * That the file was public before is never enough, because no list shows a file's own ACL. And a
 * file that was "partly" public can be open to other clients under a new name or with other tags.
 */
function publicWarning(before, after, badge) {
  const wasPublic = before.publicAccess === "yes";
  const isExpected = {
    yes: wasPublic || !isKeptPrivate(before),
    partly: wasPublic && after.inheritedAccess === "yes",
    no: false,
  };
  return !isExpected[badge] && WARNINGS[after.publicAccess];
}

/** Return whether a lifecycle rule would delete a file within some time. */
function isDue({ expiry, now }, milliseconds = 0) {
  return expiry <= now + milliseconds;
}

/** Return a warning if a file will expire earlier than before or, if it is new, within a day. */
function expiryWarning(before, after) {
  if (isDue(after)) {
    return "A lifecycle rule will delete this at once:";
  }
  const isEarly = after.expiry < (before.expiry ?? after.now + DAY_MILLISECONDS);
  return isEarly && `A lifecycle rule will delete this on ${formatTime(after.expiry)}:`;
}

/** Return the warnings for a file that a write takes from one state to a forecast. */
function writeWarnings(before, after, badge) {
  const losesAcl =
    before.acl && !after.acl && isMorePublic(before.publicAccess, after.publicAccess);
  return [
    publicWarning(before, after, badge),
    losesAcl && WARNINGS.unpublishes,
    expiryWarning(before, after),
  ];
}

/**
 * Return a warning if writing or deleting a name destroys a previous version. While versioning is
 * suspended, each change replaces the version "null", which need not be the current version.
 */
async function nullVersionWarning(name, current, versioning, options) {
  if (versioning !== "Suspended" || current?.versionId === "null") {
    return false;
  }
  const history = await readHistory(name, options).catch(ignoring(403));
  const isAtRisk = (entry) => entry.version === "null" && hasSize(entry) && !entry.isLatest;
  return (history ? history.some(isAtRisk) : Boolean(current)) && WARNINGS.nullVersion;
}

/** Return how a write grows an evicting bucket, for addEvictionWarnings(), or else null. */
function growthOf(name, size, { evictsAt, acl, state }) {
  const bytes = Math.max(size - (state?.size ?? 0), 0);
  return evictsAt ? { name, acl, bytes, evictsAt } : null;
}

/** Return the most space that some writes add: a last block for each file, and their folders. */
function addedSpace(growths) {
  const foldersOf = ({ name }) =>
    [...name.matchAll(/\//g)].map(({ index }) => name.slice(0, index));
  const blocks = growths.length + new Set(growths.flatMap(foldersOf)).size;
  return growths.reduce((sum, { bytes }) => sum + bytes, blocks * DISK_BLOCK_BYTES);
}

/** Add a warning to the steps that have a `growth`, unless their bucket has room for them all. */
async function addEvictionWarnings(steps) {
  const growing = steps.filter((step) => step.growth);
  if (growing.length === 0) {
    return;
  }
  const { name, acl, evictsAt } = growing[0].growth;
  const [{ room }] = await readAll([{ name }], (file, options) =>
    forecast(file, { actions: ["PutObject"], acl, room: "" }, options),
  );
  if (addedSpace(growing.map((step) => step.growth)) > room) {
    const warning = `${describeEviction(evictsAt)} It may do so now, to make room for this:`;
    growing.forEach((step) => step.warnings.push(warning));
  }
}
