// Deletes a folder's previous versions, and discards its incomplete uploads.
//
// Each action changes only what its question has counted. Other clients may keep adding versions
// and uploads, so the plan is not made again after the answer. Each item has a condition instead.

const RUNNING_MILLISECONDS = HOUR_MILLISECONDS; // an upload that was active since may be running

// --- Previous versions ---

function describePreviousVersions(versions) {
  return `${plural(versions.length, "previous version")} (${formatBytes(totalSize(versions))})`;
}

/** Return the versions of a history that are not current. Delete markers stay, and take no space. */
function previousVersionsIn(history) {
  const isDeleted = !history.some((entry) => entry.isLatest && hasSize(entry));
  const versions = history.filter((entry) => hasSize(entry) && !entry.isLatest);
  return versions.map((version) => ({ ...version, isDeleted, mustBeNoncurrent: true }));
}

async function planPreviousVersions(folder) {
  const mustCheck = await whileReading(() => hasRulesForFiles(bucketOf(folder)));
  const listing = newListing(folder, "history");
  await readAllPages(listing);
  const versions = historiesIn(listing).flatMap(previousVersionsIn);
  const plan = await planAll(versions, async (version, { signal }) => ({
    ...version,
    warnings: [mustCheck && (await checkDeletable([version], signal))],
  }));
  const deleted = plan.steps.filter((version) => version.isDeleted);
  const paragraphs = [
    `This deletes ${describePreviousVersions(plan.steps)} in ${folder} and its folders.` +
      ` Current files stay. ${PERMANENT_DELETION}`,
    deleted.length > 0 && `You can then no longer restore what was deleted: ${nameFiles(deleted)}.`,
  ];
  return { ...plan, question: joinPhrases(paragraphs, "\n\n") };
}

async function deletePreviousVersions(folder) {
  const plan = await planPreviousVersions(folder);
  const content = describePlan(plan).map(paragraphOf);
  if (plan.steps.length === 0 || (await askTo("Delete")(content))) {
    const words = { describe: describePreviousVersions };
    await deleteVersions([{ versions: plan.steps }], words);
  }
}

// --- Incomplete uploads ---

function describeUploads(uploads) {
  return `${plural(uploads.length, "incomplete upload")} (${formatBytes(totalSize(uploads))})`;
}

/** Return the checkbox for an upload, and its label. It is checked unless it may be running. */
function uploadChoice(draft) {
  const mayRun = Date.now() - Date.parse(draft.date) < RUNNING_MILLISECONDS;
  const box = element("input", { type: "checkbox", checked: !mayRun });
  const facts = `${formatBytes(draft.size)}, last active ${formatTime(draft.date, "medium")}`;
  const label = element(
    "label",
    { className: "upload" },
    box,
    element("bdi", {}, draft.name),
    element("span", { className: "soft" }, facts),
    mayRun ? element("span", { className: "warning" }, "It may still be running.") : "",
  );
  return { draft, box, label };
}

/** Ask which uploads to discard, and return them. The list is empty if the user cancels. */
async function chooseUploads(uploads) {
  const choices = uploads.toSorted((a, b) => b.size - a.size).map(uploadChoice);
  const text = "Choose the uploads to discard. Each would have to begin again. Files stay.";
  const content = [text, ...choices.map(({ label }) => label)];
  const button = Object.assign(answerButton("Discard"), { className: "destructive" });
  const { dialog, answer } = openDialog("Discard?", content, [button, answerButton("Cancel")]);
  const chosen = () => choices.filter(({ box }) => box.checked).map(({ draft }) => draft);
  dialog.onchange = () => {
    button.disabled = chosen().length === 0;
  };
  dialog.onchange();
  return (await answer) ? chosen() : [];
}

/** Abort an upload, unless it has made progress since the user saw it. */
async function discardUpload(draft, { signal }) {
  const now = await withParts(draft, { signal });
  if (!now) {
    throw new Error("It has been completed or discarded meanwhile.");
  }
  if (now.date !== draft.date || now.size !== draft.size) {
    throw new Error("It is still running.");
  }
  await abortUpload(draft);
}

async function discardUploads(folder) {
  const listed = await whileReading((signal) => listUploads(folder, { signal }));
  const uploads = (await readAll(listed, withParts, { title: "Checking" })).filter(Boolean);
  const chosen = uploads.length > 0 ? await chooseUploads(uploads) : [];
  if (chosen.length > 0 || uploads.length === 0) {
    const change = { title: "Discarding", verb: "discarded", describe: describeUploads };
    await runChange(change, chosen, discardUpload);
  }
}
