// Says which lock of Object Lock protects a version, and until when.

/** Return a text such as "a legal hold" for the result of locksOf(). */
function describeLocks({ isHeld, until, mode }) {
  const retention = until && `retention in ${mode} mode until ${formatTime(until)}`;
  return joinPhrases([retention, isHeld && "a legal hold"], ", and ");
}

/** Return the error for a version that cannot be deleted. `locks` is null if they are unknown. */
function lockedError({ date }, locks) {
  const cause = locks ? `, with ${describeLocks(locks)}` : "";
  return new Error(`Object Lock protects the version of ${formatTime(date, "medium")}${cause}.`);
}

/** Return a version's locks, or null if it has none, or if they cannot be read. */
function findLocks(version, signal) {
  return headObject(version, { signal, isLogged: false }).then(locksOf, () => null);
}

/** Return a result of deleteObjects(), with details in place of S3's bare message about a lock. */
async function withLockDetails(result, version, signal) {
  if (!result.error?.message.includes("protected by object lock")) {
    return result;
  }
  return { error: lockedError(version, await findLocks(version, signal)) };
}

async function addLockBadge(container, version) {
  const locks = await findLocks(version, view.checks.signal);
  if (locks) {
    const text = `Locked: ${describeLocks(locks)}`;
    container.append(element("span", { className: "badge lock" }, text));
  }
}
