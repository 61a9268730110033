// Polls the JSON API of the mirror that has served this page.
//
// To respond for the whole cluster, that mirror asks its peers, so an open browser tab costs CPU time on many nodes.
// We therefore request only what the current view shows, send nothing while the tab is hidden, and give a slow mirror
// longer pauses. The `Poller` has one `Feed` for each resource of the view.
//
// There is no login. The mirror serves the web UI only to clients on its node, so a browser comes by a port forwarding.

/** A response that takes longer counts as a lost connection. It leaves time for `explain`, which waits for peers. */
const REQUEST_TIMEOUT_MS = 20_000;
/** The pause after a request that got no response. */
const RETRY_DELAY_MS = 2_000;
/** How long the mirror waits for its peers before it responds with what it has. */
export const PEER_WAIT_S = 1;

/**
 * @typedef {object} ApiResource A response that a view shows.
 * @property {string} url
 * @property {number} intervalS The least time from one request's start to the next. `Infinity` means to ask only once.
 * @property {string} subject What the response is about. If the URL changes but the subject stays, as while the
 *   operator types a search, the old response stays visible until the new one arrives.
 */

/**
 * @typedef {{ body: object, droppedEntries: number } | { error: string }} ApiResult The mirror's response or refusal.
 *   `droppedEntries` counts the entries that it has dropped from lists, because the body would be too large.
 */

/** @returns {ApiResource} The resource at `api/v1/PATH`. Parameters that are empty or false are not sent. */
export function apiResource(path, params, { intervalS = Infinity, subject = path } = {}) {
  const givenParams = Object.entries(params).filter(([, value]) => value);
  return { url: `api/v1/${path}?${new URLSearchParams(givenParams)}`, intervalS, subject };
}

/** @returns {ApiResource} A resource with the data of all nodes, and not only of the mirror's own. */
export function clusterResource(path, params, options) {
  return apiResource(path, { scope: "cluster", wait: PEER_WAIT_S, ...params }, options);
}

/** Keeps the responses for the current view up to date. */
export class Poller {
  /** The node of the mirror that we poll, once a response has named it. */
  mirrorNode = null;
  /** The Unix time of the last response. */
  respondedAt = null;
  /** @type {Map<string, Feed>} By the names that views give their resources. Views that use one name share its feed. */
  #feeds = new Map();
  #onChange;

  /** Calls `onChange` after each request, also after one that has failed. */
  constructor(onChange) {
    this.#onChange = onChange;
    document.addEventListener("visibilitychange", () => {
      for (const feed of this.#feeds.values()) feed.resume();
    });
  }

  get isOffline() {
    return [...this.#feeds.values()].some((feed) => feed.resource && feed.isOffline);
  }

  /** @param {Object<string, ApiResource>} resources What to poll from now on, instead of the earlier resources. */
  watch(resources) {
    for (const name of Object.keys(resources)) {
      if (!this.#feeds.has(name)) this.#feeds.set(name, new Feed((result) => this.#recordResult(result)));
    }
    for (const [name, feed] of this.#feeds) feed.watch(resources[name] ?? null);
  }

  /**
   * Returns `{ responses, droppedEntries }`, with the latest body of each resource under its name.
   * Returns `{}` while a resource has no result yet, and otherwise `{ error }` if the mirror has refused one.
   */
  latest() {
    const responses = {};
    let droppedEntries = 0;
    let error;
    for (const [name, { resource, result }] of this.#feeds) {
      if (!resource) continue;
      if (!result) return {};
      if (result.error) {
        error ??= result.error;
      } else {
        responses[name] = result.body;
        droppedEntries += result.droppedEntries;
      }
    }
    return error ? { error } : { responses, droppedEntries };
  }

  #recordResult(result) {
    if (result) this.respondedAt = Date.now() / 1000;

    // Most responses name the mirror's node in `node`. But a pull, which has an `id`, names the node that pulls.
    const body = result?.body;
    if (body?.node && !body.id) this.mirrorNode = body.node;

    this.#onChange();
  }
}

/**
 * Polls one resource, with at most one request at a time.
 *
 * The resource may change during a request. If the operator searches for "re" and types on to "red", the response for
 * "re" is still shown, since it has the same subject. If the operator opens another pull, the response about the first
 * is dropped. In both cases, the new URL is requested as soon as the old request has ended.
 */
class Feed {
  /** @type {?ApiResource} Null while the feed is idle. */
  resource = null;
  /** @type {?ApiResult} The latest one. It stays while we are offline, so that the view can go on showing it. */
  result = null;
  /** Whether the last request got no response, or one that is not JSON. */
  isOffline = false;
  #isRequesting = false;
  #timer;
  #onResult;

  /** Calls `onResult` after each request, with null if we are offline. */
  constructor(onResult) {
    this.#onResult = onResult;
  }

  /** Polls this resource from now on, or none if it is null. */
  watch(resource) {
    if (resource?.url === this.resource?.url) return;
    if (resource?.subject !== this.resource?.subject) this.result = null;
    this.resource = resource;
    this.#poll();
  }

  /** Goes on after the browser's tab was hidden. A response that is needed only once is not requested again. */
  resume() {
    const isPeriodic = this.resource?.intervalS < Infinity;
    if (isPeriodic || this.isOffline || !this.result) this.#poll();
  }

  async #poll() {
    clearTimeout(this.#timer);
    if (this.#isRequesting || !this.resource || document.hidden) return;

    const requested = this.resource;
    const beganMs = performance.now();
    this.#isRequesting = true;
    const result = await fetchResult(requested.url);
    this.#isRequesting = false;

    this.isOffline = !result;
    const isStillWanted = requested.subject === this.resource?.subject; // `watch` may have been called meanwhile
    if (result && isStillWanted) this.result = result;

    const pauseMs = this.#pauseMs(requested, performance.now() - beganMs);
    if (pauseMs < Infinity) this.#timer = setTimeout(() => this.#poll(), pauseMs);
    this.#onResult(result);
  }

  /** Returns the time from the end of a request to the start of the next. */
  #pauseMs(requested, tookMs) {
    if (requested !== this.resource) return 0; // the new resource has been waiting for this request to end
    if (this.isOffline) return RETRY_DELAY_MS;

    // A slow mirror gets a pause as long as its response took. With an interval of 1 s, we pause for 0.8 s after a
    // response in 0.2 s, but for 3 s after one in 3 s.
    const restOfIntervalMs = requested.intervalS * 1000 - tookMs;
    return Math.max(restOfIntervalMs, tookMs);
  }
}

/** @returns {Promise<?ApiResult>} Null if no mirror responds. That includes a proxy's error page, which is no JSON. */
async function fetchResult(url) {
  try {
    const response = await fetch(url, { cache: "no-store", signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
    const body = await response.json();
    if (!response.ok) return { error: body.error ?? `The status is ${response.status}.` };
    return { body, droppedEntries: Number(response.headers.get("Rykte-Left-Out")) };
  } catch {
    return null;
  }
}
