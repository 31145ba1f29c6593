// Formats sizes, counts and times. Sizes and durations have the same units as in `zs3 status`.

const BYTE_UNITS = ["KiB", "MiB", "GiB", "TiB", "PiB"];
const TIME_UNITS = { day: 86400, hour: 3600, minute: 60 }; // in seconds

/** Return a number with its noun, such as "1 file" or "1,200 files". */
function plural(number, noun) {
  return `${number.toLocaleString()} ${noun}${number === 1 ? "" : "s"}`;
}

function formatBytes(size) {
  for (let power = BYTE_UNITS.length; power > 0; power--) {
    if (size >= 1024 ** power) {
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

/** Return the first few names, one on each line, and the total. */
function formatNames(names, total = names.length) {
  return [...names.slice(0, 5), `${total.toLocaleString()} in total`].join("\n");
}
