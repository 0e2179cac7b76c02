// The data of the page. Drawing a block subscribes to its feed, and one event stream carries the changes of all feeds.
// A saved file holds its feeds, and connects to nothing.

import { spell } from "./address.js";
import { redraw } from "./dom.js";

const CACHED_MAX = 24;
const RETRY_MS = 2000;
const SILENCE_MS = 10_000;

export const LOST = "The dashboard's server does not answer.";
export const saved = JSON.parse(document.getElementById("saved")?.textContent ?? "null");
export const connection = { paused: false, lost: false, session: {} };

const cache = new Map(); // by feed without its period: the old figures stay in view while another period loads
let used, source, timer;
let subscribed = "";

/** Return `data`, `error` and `fresh` of a feed. With `once`, the feed stops at its first answer. */
export function feed(name, { once, last, from, to, ...values } = {}) {
  const spelled = spell(name, { ...values, last, from, to });
  if (saved) return { fresh: true, ...(saved.feeds[spelled] ?? { error: { message: "This file lacks this view." } }) };
  const key = spell(name, values);
  const entry = cache.get(key) ?? {};
  if (entry.spelled !== spelled) Object.assign(entry, { spelled, fresh: false, error: null });
  used.set(key, Object.assign(entry, { once }));
  return entry;
}

/** Run `draw`, and return the feeds that it reads. */
export function feedsOf(draw) {
  used = new Map();
  draw();
  return used;
}

/** Keep exactly these feeds up to date. A hidden tab costs the cluster nothing. */
export function subscribe(feeds) {
  for (const [key, entry] of cache) {
    if (!feeds.has(key)) entry.fresh = false;
    if (cache.size > CACHED_MAX) cache.delete(key);
  }
  for (const [key, entry] of feeds) cache.set(key, entry);
  const isDone = (entry) => entry.fresh && ((entry.once && !entry.error) || connection.paused);
  const entries = document.hidden ? [] : [...feeds.values()].filter((entry) => !isDone(entry));
  const query = String(new URLSearchParams(entries.map((entry) => ["feed", entry.spelled])));
  if (query === subscribed) return;
  subscribed = query;
  source?.close();
  clearTimeout(timer);
  if (query) connect(entries);
}

/** Read every feed again, including those that have stopped. */
export function refresh() {
  for (const entry of cache.values()) entry.fresh = false;
  subscribed = null;
  redraw();
}

function connect(entries) {
  const begun = new Set();
  const after = (delayMs, then) => {
    clearTimeout(timer);
    timer = setTimeout(then, delayMs);
  };
  const lose = () => {
    source.close();
    Object.assign(connection, { lost: true, session: {} });
    after(RETRY_MS, () => connect(entries));
    redraw();
  };
  source = new EventSource(`api/live?${subscribed}`);
  source.onerror = async () => {
    const isRefused = source.readyState === EventSource.CLOSED; // an event source does not reveal the reason
    lose();
    connection.refusal = isRefused
      ? await request(source.url).then(
          () => null,
          (error) => (error.hint ? error : null),
        )
      : null;
    redraw();
  };
  source.onopen = async () => {
    if (!connection.session.role) connection.session = await request("api/session").catch(() => ({}));
    redraw();
  };
  source.onmessage = (event) => {
    const { feed: spelled, patch, error } = JSON.parse(event.data);
    const entry = entries.find((each) => each.spelled === spelled);
    if (patch) {
      entry.data = merged(begun.has(entry) ? entry.data : null, patch);
      begun.add(entry);
    } else if (!entry.fresh) entry.data = null;
    Object.assign(entry, { error, fresh: true });
    connection.lost = false;
    after(SILENCE_MS, lose);
    redraw();
  };
  after(SILENCE_MS, lose);
}

/** Resolve to the first `data` or `error` of a feed. */
export function readOnce(spelled) {
  const stream = new EventSource(`api/live?feed=${encodeURIComponent(spelled)}`);
  return new Promise((resolve) => {
    stream.onmessage = (event) => {
      const { patch, error } = JSON.parse(event.data);
      resolve({ data: patch, error });
    };
    stream.onerror = () => resolve({ error: { message: "The server did not answer for this view." } });
    setTimeout(stream.onerror, SILENCE_MS);
  }).finally(() => stream.close());
}

/** Apply a JSON merge patch (RFC 7386). The maps have no prototype, because users choose their keys. */
function merged(target, patch) {
  const isMap = (value) => value && typeof value === "object" && !Array.isArray(value);
  if (!isMap(patch)) return patch;
  const result = isMap(target) ? target : Object.create(null);
  for (const [key, value] of Object.entries(patch)) {
    if (value === null) delete result[key];
    else result[key] = merged(result[key], value);
  }
  return result;
}

/** Fetch JSON. A refusal throws an error with the server's `message` and `hint`. Any other error has `isLost`. */
export async function request(url, options) {
  const response = await fetch(url, { signal: AbortSignal.timeout(3 * SILENCE_MS), ...options }).catch(() => null);
  const body = await response?.json().catch(() => null);
  if (body && response.ok) return body;
  const status = response ? ` The HTTP status is ${response.status}.` : ""; // such as a proxy's 502
  throw Object.assign(new Error(LOST + status), body?.message ? body : { isLost: true });
}
