// Helpers for arrays. None of them changes its argument.

export const sumOf = (items, valueOf) => items.reduce((total, item) => total + valueOf(item), 0);
export const minOf = (items, valueOf) => Math.min(...items.map(valueOf));
export const maxOf = (items, valueOf) => Math.max(...items.map(valueOf));
export const unique = (items) => [...new Set(items)];
export const sorted = (items, compare) => [...items].sort(compare);

/** Compares two names for sorting, so that `node-9` comes before `node-10`. */
export const compareNames = new Intl.Collator("en", { numeric: true }).compare;

/** Returns a `Map` from each key to the array of its items. Keys and items keep the order in which they appear. */
export function groupBy(items, keyOf) {
  const groups = new Map();
  for (const item of items) {
    const key = keyOf(item);
    if (!groups.has(key)) groups.set(key, []);
    groups.get(key).push(item);
  }
  return groups;
}
