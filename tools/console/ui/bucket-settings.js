// The dialogs "New bucket" and "Settings".
// A bucket's settings are {keepsVersions, days, hasOtherRules, isPublic}.

const BLANK_SETTINGS = { keepsVersions: false, days: "", hasOtherRules: false, isPublic: false };
const DEFAULT_VERSION_DAYS = "30";
const BUCKET_NAME_LABEL = "Bucket name (3 to 63 lowercase letters, digits, hyphens or periods)";
const BUCKET_NAME_PATTERN = "[a-z0-9][a-z0-9.\\-]+[a-z0-9]";

/** Return the fields for a bucket's settings, and a function that reads the settings back. */
function settingsForm(settings) {
  const keep = element("input", { type: "checkbox", checked: settings.keepsVersions });
  const days = element("input", { type: "number", min: 1, value: settings.days });
  const isPublic = element("input", { type: "checkbox", checked: settings.isPublic });
  days.placeholder = "forever";
  const canEditDays = may("versions") && !settings.hasOtherRules;
  const publicLabel =
    settings.isPublic && view.access.publicAccess === "partly"
      ? " Keep this bucket partly public"
      : " Allow anyone to read all files and list their names";
  const fields = [
    element(
      "label",
      { hidden: !may("versions") },
      keep,
      " Keep previous versions and deleted files",
    ),
    element("label", { hidden: !canEditDays }, "Days to keep previous versions", days),
    element("label", {}, isPublic, publicLabel),
  ];
  const read = () => ({
    keepsVersions: keep.checked,
    days: days.value,
    isPublic: isPublic.checked,
  });
  return { fields, read };
}

async function makePrivate(bucket) {
  await setBucketAcl(bucket, "private");
  if (!(await hasPublicGrants(bucket))) {
    return;
  }
  await removePublicStatements(bucket);
  if (await hasPublicGrants(bucket)) {
    throw new Error("This bucket is still public: the server was started with --public-read.");
  }
}

/** Change only the settings that differ, so that the rest of the configuration stays as it is. */
async function saveSettings(bucket, before, after) {
  if (after.keepsVersions !== before.keepsVersions) {
    await setVersioning(bucket, after.keepsVersions);
  }
  if (after.days !== before.days) {
    await setVersionExpiration(bucket, after.days);
  }
  if (after.isPublic && !before.isPublic) {
    await setBucketAcl(bucket, "public-read");
  } else if (before.isPublic && !after.isPublic) {
    await makePrivate(bucket);
  }
}

async function createBucket() {
  const defaults = may("versions") ? { keepsVersions: true, days: DEFAULT_VERSION_DAYS } : {};
  const form = settingsForm({ ...BLANK_SETTINGS, ...defaults });
  const bucket = await askForName("New bucket", {
    label: BUCKET_NAME_LABEL,
    pattern: BUCKET_NAME_PATTERN,
    moreFields: form.fields,
  });
  if (bucket) {
    await send("PUT", bucket);
    await saveSettings(bucket, BLANK_SETTINGS, form.read());
    goTo(`${bucket}/`);
  }
}

async function editBucket() {
  const bucket = bucketOf(view.folder);
  const settings = {
    keepsVersions: view.access.versioning === "Enabled",
    isPublic: await hasPublicGrants(bucket),
    ...(await getVersionExpiration(bucket)),
  };
  const form = settingsForm(settings);
  const content = [...form.fields, await bucketSummary(bucket)];
  if (await ask(`Settings of ${bucket}`, content, ["Save", "Cancel"])) {
    await saveSettings(bucket, settings, form.read()).finally(reloadView);
  }
}
