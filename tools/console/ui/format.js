// Formats sizes, counts and times. Sizes and durations have the same units as in `zs3 status`.

const BYTE_UNITS = ["KiB", "MiB", "GiB", "TiB", "PiB"];
const MAX_LISTED_NAMES = 3;
const TIME_UNITS = { day: 86400, hour: 3600, minute: 60 }; // in seconds

/** Return a number with its noun, such as "1 file" or "1,200 files". */
function plural(number, noun) {
  return `${number.toLocaleString()} ${noun}${number === 1 ? "" : "s"}`;
}

function formatBytes(size) {
  for (let power = BYTE_UNITS.length; power > 0; power--) {
    // A size that would round to 1024.0 of the smaller unit counts as 1.0 of this unit.
    if (size >= 1023.95 * 1024 ** (power - 1)) {
      return `${(size / 1024 ** power).toFixed(1)} ${BYTE_UNITS[power - 1]}`;
    }
  }
  return plural(size, "byte");
}

/** Return a duration in the largest unit of which it has at least two, such as "90 minutes". */
function formatDuration(seconds) {
  for (const [unit, length] of Object.entries(TIME_UNITS)) {
    if (seconds >= 2 * length) {
      return plural(Math.floor(seconds / length), unit);
    }
  }
  return plural(Math.floor(seconds), "second");
}

/** Return a date and time in the user's language and time zone, or "" without a date. */
function formatTime(date, timeStyle = "short") {
  return date ? new Date(date).toLocaleString([], { dateStyle: "medium", timeStyle }) : "";
}

/** Join the phrases that are not empty. */
function joinPhrases(phrases, separator) {
  return phrases.filter(Boolean).join(separator);
}

/** Return the first few lines, and a line that counts the others. */
function firstLines(lines, count) {
  const hidden = lines.length - count;
  return hidden > 0 ? [...lines.slice(0, count), `and ${hidden.toLocaleString()} more`] : lines;
}

/** Return a text such as "2 files and 1 folder" for {noun: number}, or "" if all numbers are 0. */
function formatCounts(counts) {
  const phrases = Object.entries(counts).map(([noun, number]) => number && plural(number, noun));
  return new Intl.ListFormat("en").format(phrases.filter(Boolean));
}

function countFiles(objects) {
  const folder = objects.filter(({ name }) => name.endsWith("/")).length;
  return formatCounts({ file: objects.length - folder, folder }) || "0 files";
}

/** Return a text such as "docs/a", or "5 files in docs/ (a, b, c and 2 more)". */
function nameFiles(objects) {
  const names = [...new Set(objects.map(({ name }) => name))];
  if (names.length <= 1) {
    return names[0] ?? "0 files";
  }
  const isCommon = (folder) => names.every((name) => name !== folder && name.startsWith(folder));
  const folder = foldersAbove(names[0]).findLast(isCommon) ?? "";
  const listed = names.slice(0, MAX_LISTED_NAMES).map((name) => name.slice(folder.length));
  const others = names.length - listed.length;
  const list = listed.join(", ") + (others > 0 ? ` and ${others.toLocaleString()} more` : "");
  return `${countFiles(names.map((name) => ({ name })))} in ${folder} (${list})`;
}

/** Return the first few names, one on each line, and the words for the total. */
function formatNames(names, total) {
  return [...firstLines(names, 5), `${total} in total`].join("\n");
}
