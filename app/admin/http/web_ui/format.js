// Turns values into text. Pure.

const UNITS = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
const NUMBER = new Intl.NumberFormat("en");

export const number = (value) => NUMBER.format(value);
export const count = (value, noun, plural = `${noun}s`) => `${number(value)} ${value === 1 ? noun : plural}`;
export const sum = (items, value) => items.reduce((total, item) => total + value(item), 0);
export const byName = new Intl.Collator("en", { numeric: true }).compare;
export const clock = (at) => new Date(at * 1000).toLocaleTimeString("en-GB");
export const rate = (bytesPerS) => `${bytes(bytesPerS)}/s`;
export const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1);

export function bytes(value) {
  let unit = 0;
  for (; value >= 999.5; unit++) value /= 1000;
  return `${value.toFixed(unit && value < 99.95 ? 1 : 0)} ${UNITS[unit]}`;
}

/** Returns a share from 0 to 1 in percent. It rounds down, like the commands, so only the whole is 100 %. */
export const percent = (share) => `${Math.floor(share * 100 + 1e-9)}%`;

export function duration(seconds) {
  const whole = Math.round(seconds);
  if (seconds < 0.995) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 9.95) return `${seconds.toFixed(1)} s`;
  if (whole < 60) return `${whole} s`;
  if (whole < 600) return `${Math.floor(whole / 60)} min ${whole % 60} s`;
  return roughly(seconds);
}

/** Returns a duration in one unit, for estimates and ages. */
export function roughly(seconds) {
  if (seconds < 90) return `${Math.max(1, Math.round(seconds))} s`;
  if (seconds < 90 * 60) return `${Math.round(seconds / 60)} min`;
  return seconds < 48 * 3600 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86400)} days`;
}

/** Cuts the digest in a text after 12 digits. */
export const shortDigest = (text) => text.replace(/(sha\d+:[0-9a-f]{12})[0-9a-f]+/, "$1");

/** Returns a node's name without its domain. Names differ at their ends, so one with more than `most` letters loses its first words. */
export function shortNode(name, most = 24) {
  const host = /^[\d.]+$/.test(name) ? name : name.split(".")[0] || name;
  return host.length <= most ? host : `…${host.slice(-most).replace(/^[^-]*-(?=...)/, "")}`;
}

/** Lists some names, and says how many more there are. */
export function some(names, total = names.length, most = 3) {
  const shown = names.slice(0, most);
  return shown.join(", ") + (total > shown.length ? ` and ${number(total - shown.length)} more` : "");
}
