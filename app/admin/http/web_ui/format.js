// Turns numbers and names into short texts.
//
// Thresholds such as 999.5 keep rounding from reaching the next step: 999,600 bytes are "1.0 MB", not "1000 kB".

const BYTE_UNITS = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
const NUMBER_FORMAT = new Intl.NumberFormat("en");
const MINUTE_S = 60;
const HOUR_S = 60 * MINUTE_S;
const DAY_S = 24 * HOUR_S;

export const formatNumber = (value) => NUMBER_FORMAT.format(value);
export const formatRate = (bytesPerS) => `${formatBytes(bytesPerS)}/s`;
export const formatTimeOfDay = (unixTime) => new Date(unixTime * 1000).toLocaleTimeString("en-GB");
export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** Returns a number with its noun: "1 node", "1,200 nodes". */
export function formatCount(count, singular, plural = `${singular}s`) {
  return `${formatNumber(count)} ${count === 1 ? singular : plural}`;
}

/** Returns a size with up to three digits: "512 B", "61.4 MB", "300 MB". */
export function formatBytes(bytes) {
  let value = bytes;
  let unitIndex = 0;
  while (value >= 999.5) {
    value /= 1000;
    unitIndex += 1;
  }

  const decimals = unitIndex > 0 && value < 99.95 ? 1 : 0;
  return `${value.toFixed(decimals)} ${BYTE_UNITS[unitIndex]}`;
}

/** Returns a share from 0 to 1 in percent. It rounds down, as the command line does, so 0.999 is not yet "100%". */
export function formatPercent(share) {
  const floatTolerance = 1e-9; // 0.29 * 100 is 28.999999999999996
  return `${Math.floor(share * 100 + floatTolerance)}%`;
}

/** Returns a measured duration: "250 ms", "4.2 s", "42 s", "2 min 5 s", "20 min". */
export function formatDuration(seconds) {
  if (seconds < 0.995) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 9.95) return `${seconds.toFixed(1)} s`;

  const wholeS = Math.round(seconds);
  if (wholeS < MINUTE_S) return `${wholeS} s`;
  if (wholeS < 10 * MINUTE_S) return `${Math.floor(wholeS / MINUTE_S)} min ${wholeS % MINUTE_S} s`;
  return formatRoughDuration(seconds);
}

/** Returns an estimate or an age in one unit: "42 s", "2 min", "3 h", "5 days". */
export function formatRoughDuration(seconds) {
  if (seconds < 90) return `${Math.max(1, Math.round(seconds))} s`;
  if (seconds < 90 * MINUTE_S) return `${Math.round(seconds / MINUTE_S)} min`;
  if (seconds < 2 * DAY_S) return `${Math.round(seconds / HOUR_S)} h`;
  return `${Math.round(seconds / DAY_S)} days`;
}

/** Lists the first names, and counts the rest: "a, b, c and 4 more". Give `total` if `names` is incomplete already. */
export function formatNames(names, { total = names.length, maxShown = 3 } = {}) {
  const shown = names.slice(0, maxShown);
  const list = shown.join(", ");
  if (total <= shown.length) return list;
  return `${list} and ${formatNumber(total - shown.length)} more`;
}

/** Cuts the first digest in a text after 12 digits. */
export const shortenDigest = (text) => text.replace(/(sha\d+:[0-9a-f]{12})[0-9a-f]+/, "$1");

/**
 * Returns a node's name without its domain. The names in a cluster differ at their ends, so a long name loses its
 * beginning: with a `maxLength` of 13, "gke-shop-pool-1a2b3c4d-x7k9.internal" becomes "…x7k9".
 */
export function shortenNodeName(name, maxLength = 24) {
  const isIpAddress = /^[\d.]+$/.test(name);
  const host = isIpAddress ? name : name.split(".")[0] || name;
  if (host.length <= maxLength) return host;

  // The first word after the cut may be a fragment, so we always drop it, provided that three characters remain.
  const tail = host.slice(-maxLength);
  return `…${tail.replace(/^[^-]*-(?=...)/, "")}`;
}
