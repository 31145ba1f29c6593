// Deletes a bucket with all its files and versions.

/** Return whether a policy has an Allow that names a bucket, other than by naming all buckets. */
function namesBucket(policy, bucket) {
  const allows = [policy?.Statement ?? []].flat().filter(({ Effect }) => Effect === "Allow");
  return allows
    .flatMap(({ Resource = [] }) => Resource)
    .map((resource) => bucketOf(resource.replace("arn:aws:s3:::", "")))
    .filter((pattern) => pattern !== "*" && /^[\w.*?-]+$/.test(pattern))
    .map((pattern) => pattern.replaceAll(".", "\\.").replaceAll("?", ".").replaceAll("*", ".*"))
    .some((pattern) => new RegExp(`^${pattern}$`).test(bucket));
}

/** Say which access keys outlive their bucket. Without the status, it cannot name them. */
async function describeKeysLeft(bucket) {
  const outcome = "stay, and would work in a new bucket of the same name";
  const report = session.isServerAdmin && (await getStatus().catch(() => null));
  if (!report) {
    return `Any access keys for this bucket ${outcome}.`;
  }
  const isNamed = ({ role }) => bucketOf(role).split("@")[1]?.split("+").includes(bucket);
  const stored = (await storedKeys(report)).filter(({ policy }) => namesBucket(policy, bucket));
  const names = [...report.users.filter(isNamed), ...stored].map((user) => user.access_key);
  const advice = "Unless you still need them, remove them: see Users.";
  return names.length > 0 && `These access keys ${outcome}: ${names.join(", ")}. ${advice}`;
}

/** Plan to delete a bucket with all its versions. Throws unless all of that is possible. */
async function planBucketDeletion(bucket) {
  const name = bucketOf(bucket.name);
  const [mustCheck, keysLeft] = await whileReading(async () => {
    await checkAllowed({ name }, { actions: ["DeleteBucket"] });
    return Promise.all([hasRulesForFiles(name), describeKeysLeft(name)]);
  });
  const listing = newListing(bucket.name, "history");
  const all = await readAllPages(listing);
  const files = historiesIn(listing).map((versions) => ({ name: versions[0].name, versions }));
  const { steps, failures } = await planAll(files, async (file, { signal }) => ({
    ...file,
    warnings: [mustCheck && (await checkDeletable(file.versions, signal))],
  }));
  const contents = all.some(hasSize) ? `, with ${countVersions(all, "file")}` : ", which is empty";
  const loss = `This deletes the bucket ${name}${contents}. ${PERMANENT_DELETION}`;
  const question = joinPhrases([loss, keysLeft], "\n\n");
  return { steps: failures.length > 0 ? [] : steps, failures, question, all };
}

function confirmBucketDeletion({ label }, content, isEmpty) {
  if (isEmpty) {
    return askTo("Delete")(content);
  }
  const pattern = label.replaceAll(".", "\\.");
  const { field } = nameField({ label: `To confirm, type ${label}`, pattern });
  return askTo("Delete")([...content, field]);
}

/** Delete the versions of a plan, and then, if they have all gone, their bucket. */
function runBucketDeletion({ name, label }, steps) {
  const emptying = versionBatches(steps);
  const bucket = { name, needs: emptying.flat() };
  const batches = [...emptying, [bucket]];
  function describe(items) {
    const versions = items.filter((item) => item !== bucket);
    const contents = versions.length > 0 && countVersions(versions, "file");
    return joinPhrases([items.includes(bucket) && `the bucket ${label}`, contents], ", with ");
  }
  return runChange({ ...DELETION, batches, describe }, batches.flat(), (batch, options) =>
    batch[0] === bucket
      ? send("DELETE", name).then(() => [{}])
      : deleteVersionBatch(batch, options),
  );
}

function deleteBucket(bucket) {
  let agreed = "";
  function askUser(content, { all }) {
    agreed = fingerprintOf(all);
    return confirmBucketDeletion(bucket, content, all.length === 0);
  }
  async function run({ steps, all }) {
    if (fingerprintOf(all) !== agreed) {
      throw new Error(`Nothing was deleted, because the files in ${bucket.label} have changed.`);
    }
    await runBucketDeletion(bucket, steps);
  }
  return runPlan([bucket], () => planBucketDeletion(bucket), askUser, run);
}
