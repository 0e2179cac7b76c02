// Writes the dashboard and its data as one HTML file, which runs the same modules without a network.

import { address, pageUrl, period } from "./address.js";
import { feed, feedsOf, readOnce } from "./feeds.js";
import { MENU, pageNamed } from "./pages.js";
import { newestFirst, rowsOf, worstFirst } from "./widgets.js";

const PAGES_MAX = 12; // of services, and of nodes
const TRACES_MAX = 5; // of each list
const REQUESTS_MAX = 4; // at a time
const IMPORT = /(?<=from ")\.\/([\w-]+\.js)/g;
const STORED = /^(keys?|config|releases|drift)\b/; // feeds whose values the open page shows unredacted

const redacting = (spelled) =>
  STORED.test(spelled) ? `${spelled}${spelled.includes("?") ? "&" : "?"}redacted=1` : spelled;

export async function save(overview) {
  const { cluster, at } = overview;
  const { hash } = location;
  const open = pageNamed(address().page);
  const pages = MENU.filter(({ group }) => group !== "Data").map(({ page }) => ({ page }));
  // The menu of the file leads to the open page as it was seen, because the file holds no other view of it.
  const menu = { [open.under ?? open.page]: hash, ...Object.fromEntries(pages.map(({ page }) => [page, pageUrl(page)])) };
  const feeds = await collect(overview, pages);
  const href = URL.createObjectURL(new Blob([await html({ hash, menu, feeds })], { type: "text/html" }));
  const stamp = new Date(at * 1000).toISOString().replace(/:|\.\d+/g, "");
  Object.assign(document.createElement("a"), { href, download: `fdn-${cluster}-${stamp}.html` }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

/** Copy the feeds in view, then fetch those of other pages. The "Data" pages are saved only while they are open. */
async function collect(overview, pages) {
  const feeds = {};
  const add = async (addresses) => {
    const entries = feedsOf(() => [
      feed("overview", period()),
      addresses.map((each) => pageNamed(each.page).draw(each, overview)),
    ]);
    const queue = [];
    for (const { spelled, fresh, data, error } of entries.values()) {
      if (fresh && !STORED.test(spelled)) feeds[spelled] ??= structuredClone({ data, error });
      else if (!feeds[spelled]) queue.push(spelled);
    }
    const pending = queue.values();
    const work = async () => {
      for (const spelled of pending) feeds[spelled] = await readOnce(redacting(spelled));
    };
    await Promise.all(Array.from({ length: REQUESTS_MAX }, work));
  };
  const worst = (page, map) =>
    rowsOf(map, worstFirst)
      .slice(0, PAGES_MAX)
      .map(({ name }) => ({ page, name }));
  await add([address(), ...pages, ...worst("service", overview.services), ...worst("node", overview.nodes)]);
  const traces = Object.values(feeds).flatMap(({ data }) => rowsOf(data?.traces, newestFirst).slice(0, TRACES_MAX));
  await add(traces.map(({ name }) => ({ page: "trace", id: name })));
  return feeds;
}

async function read(url) {
  const response = await fetch(url);
  if (!response.ok) throw new Error(`The node answered ${response.status} for ${url}.`);
  return response.text();
}

const dataUrl = (type, text) => `data:${type};charset=utf-8,${encodeURIComponent(text)}`;

/** Map each module to a data URL. Such a URL has no folder, so the imports become bare names. */
async function modules() {
  const [imports, names] = [{}, new Set(["main.js"])];
  for (const name of names) {
    const source = await read(name);
    for (const [, imported] of source.matchAll(IMPORT)) names.add(imported);
    imports[name] = dataUrl("text/javascript", source.replace(IMPORT, "$1"));
  }
  return imports;
}

async function html(data) {
  const styles = await Promise.all(
    [...document.querySelectorAll("link[rel=stylesheet]")].map(({ href }) => read(href)),
  );
  const nonce = crypto.getRandomValues(new Uint32Array(4)).join("");
  const policy = `default-src 'none'; script-src 'nonce-${nonce}'; style-src 'nonce-${nonce}'; img-src data:`;
  const json = (value) => JSON.stringify(value).replaceAll("<", "\\u003c");
  return `<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="${policy}; base-uri 'none'; form-action 'none'">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>fdn</title>
<link rel="icon" href="${dataUrl("image/svg+xml", await read("icon.svg"))}">
<style nonce="${nonce}">${styles.join("")}</style>
<script type="application/json" id="saved">${json(data)}</script>
<script type="importmap" nonce="${nonce}">${json({ imports: await modules() })}</script>
<script type="module" nonce="${nonce}">import "main.js";</script>
</html>`;
}
