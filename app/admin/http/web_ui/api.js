// Polls the JSON API. Each request costs the mirrors CPU time, so it asks only for what the visible view shows.

/** A response that takes longer counts as a lost connection. `explain` asks peers, which takes some seconds. */
const TIMEOUT_MS = 20_000;
const RETRY_MS = 2_000;

/**
 * Describes a response that a view needs. It is requested every `everyS` seconds, or only once.
 * While the parameters change, the old response stays visible, unless `subject` has changed too.
 */
export function need(path, parameters, { everyS = Infinity, subject = path } = {}) {
  const given = Object.entries(parameters).filter(([, value]) => value);
  return { url: `api/v1/${path}?${new URLSearchParams(given)}`, everyS, subject };
}

/** The same for the whole cluster. The mirror waits one second for its peers. */
export function needOfCluster(path, everyS, parameters = {}) {
  return need(path, { scope: "cluster", wait: 1, ...parameters }, { everyS });
}

/** The requests of one kind. At most one of them runs at a time. */
class Feed {
  need = null;
  result = null; // { data, leftOut } or { error }
  isLost = false;
  #isRunning = false;
  #timer;

  constructor(changed) {
    this.changed = changed;
  }

  watch(need) {
    if (need?.url === this.need?.url) return;
    if (need?.subject !== this.need?.subject) this.result = null;
    this.need = need;
    this.poll();
  }

  async poll() {
    clearTimeout(this.#timer);
    if (this.#isRunning || !this.need || document.hidden) return;
    const [need, began] = [this.need, performance.now()];
    this.#isRunning = true;
    const result = await request(need.url);
    this.#isRunning = false;
    this.isLost = !result;
    if (need.subject === this.need?.subject) this.result = result ?? this.result;
    // A slow mirror gets a pause that is as long as its response took.
    const tookMs = performance.now() - began;
    const pauseMs = need !== this.need ? 0 : result ? Math.max(need.everyS * 1000 - tookMs, tookMs) : RETRY_MS;
    if (pauseMs < Infinity) this.#timer = setTimeout(() => this.poll(), pauseMs);
    this.changed(result);
  }
}

/** Returns `{ data, leftOut }`, `{ error }` if the mirror refuses, or null if no mirror responds. */
async function request(url) {
  try {
    const response = await fetch(url, { cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
    const body = await response.json();
    const leftOut = Number(response.headers.get("Rykte-Left-Out")); // the entries that made the response too large
    return response.ok ? { data: body, leftOut } : { error: body.error ?? `The status is ${response.status}.` };
  } catch {
    return null;
  }
}

export class Api {
  /** The node whose mirror responds, and the Unix time of its last response. */
  node = null;
  heardAt = null;
  #feeds = new Map();

  /** Calls `changed` after each request. */
  constructor(changed) {
    this.changed = changed;
    document.addEventListener("visibilitychange", () => {
      for (const feed of this.#feeds.values()) if (feed.isLost || !feed.result || feed.need?.everyS < Infinity) feed.poll();
    });
  }

  get isLost() {
    return this.#watched().some(([, feed]) => feed.isLost);
  }

  /** Polls these needs from now on, and no others. The keys are the kinds. */
  watch(needs) {
    for (const kind of Object.keys(needs)) {
      if (!this.#feeds.has(kind)) this.#feeds.set(kind, new Feed((result) => this.#heard(result)));
    }
    for (const [kind, feed] of this.#feeds) feed.watch(needs[kind] ?? null);
  }

  /** Returns `{ data, leftOut }` with the responses by kind, `{ error }`, or `{}` while a response is missing. */
  read() {
    const results = this.#watched().map(([kind, feed]) => [kind, feed.result]);
    if (results.some(([, result]) => !result)) return {};
    const [, failed] = results.find(([, result]) => result.error) ?? [];
    const leftOut = results.reduce((total, [, result]) => total + result.leftOut, 0);
    return failed ?? { data: Object.fromEntries(results.map(([kind, result]) => [kind, result.data])), leftOut };
  }

  #watched() {
    return [...this.#feeds].filter(([, feed]) => feed.need);
  }

  #heard(result) {
    if (result) this.heardAt = Date.now() / 1000;
    if (result?.data?.node && !result.data.id) this.node = result.data.node; // a pull names the node that pulls
    this.changed();
  }
}
