// The dialog behind "/": finds a service, a node, a page, a trace, or what a part finds, such as a task.

import { pageUrl, spell } from "./address.js";
import { h, redraw } from "./dom.js";
import { feed, request, saved } from "./feeds.js";
import { MENU, menuUrl } from "./pages.js";
import { partModules } from "./parts.js";
import * as ui from "./widgets.js";

const RESULTS_MAX = 10;
const TYPING_MS = 150; // without a key, after which the parts are asked
const FINDERS = partModules().flatMap((module) => Object.entries(module.SEARCH ?? {}));

let search = null;
let timer;

function set(state) {
  search = state;
  redraw();
}

export const openSearch = () => type("");

function type(text, overview) {
  const answers = []; // of this text only, so that a late answer for an earlier text shows nowhere
  const finders = text && !saved ? FINDERS : [];
  const ask = ([name, show]) =>
    request(`api/feed/${spell(name, { text })}`)
      .then(({ found }) => ({ results: found.map((it) => show(it, overview)) }))
      .catch((error) => ({ results: [], error }))
      .then((answer) => answers.push(answer))
      .then(redraw);
  clearTimeout(timer);
  timer = setTimeout(() => finders.forEach(ask), TYPING_MS);
  set({ text, index: 0, answers, asked: finders.length });
}

function find({ text, answers }, { services, nodes }) {
  const named = (kind, map) =>
    ui.rowsOf(map, ui.worstFirst).map(({ name, level }) => ({ kind, name, level, url: pageUrl(kind, { name }) }));
  const pages = MENU.map(({ page, title }) => ({ kind: "page", name: title, url: menuUrl(page) }));
  const traces = traceIds(text.toLowerCase()).map((id) => ({ kind: "trace", name: id, url: pageUrl("trace", { id }) }));
  const ofParts = answers.flatMap(({ results }) => results);
  const closeness = ({ name }) => (name === text) + name.toLowerCase().startsWith(text.toLowerCase());
  return [...named("service", services), ...named("node", nodes), ...pages, ...ofParts, ...traces]
    .filter(({ name }) => ui.contains(name, text))
    .sort((a, b) => closeness(b) - closeness(a))
    .slice(0, RESULTS_MAX);
}

function traceIds(text) {
  if (!/^[0-9a-f]{4,32}$/.test(text)) return [];
  return text.length === 32 ? [text] : Object.keys(feed("traces", { prefix: text.slice(0, 4) }).data?.traces ?? {});
}

export function searchDialog(overview = {}) {
  if (!search) return null;
  const results = find(search, overview);
  const isBusy = search.answers.length < search.asked;
  const error = search.answers.find((it) => it.error)?.error;
  const go = (event, { url }) => {
    event.target.closest("dialog").close();
    location.hash = url;
  };
  const onkeydown = (event) => {
    const step = { ArrowDown: 1, ArrowUp: results.length - 1, Enter: 0 }[event.key];
    if (step === undefined || !results.length) return;
    event.preventDefault();
    if (step) set({ ...search, index: (search.index + step) % results.length });
    else go(event, results[search.index] ?? results[0]);
  };
  const option = (result, index) =>
    h(
      "li",
      {
        id: `result-${index}`,
        role: "option",
        "aria-selected": index === search.index,
        onclick: (event) => go(event, result),
      },
      ui.mark(result.level ?? "gone"),
      result.name,
      ui.quiet(result.kind),
    );
  const label = "Find a name, an id or a path";
  return h(
    "dialog.search",
    { key: "search", "aria-label": "Search", onclose: () => set(null), onclick: ({ target }) => target.close?.() },
    h("input", {
      role: "combobox",
      placeholder: label,
      "aria-label": label,
      "aria-expanded": true,
      "aria-controls": "results",
      "aria-activedescendant": results.length > 0 && `result-${search.index}`,
      oninput: ({ target }) => type(target.value.trim(), overview),
      onkeydown,
    }),
    h("ul", { id: "results", role: "listbox", "aria-label": "Results" }, results.map(option)),
    !results.length && (error ? ui.problem(error) : ui.empty(isBusy ? "Searching…" : "Nothing matches.")),
  );
}
