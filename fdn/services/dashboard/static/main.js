// The frame around every page, the keyboard shortcuts, and the loop that draws.

import { actionDialog } from "./actions.js";
import { address, change, changedUrl, period } from "./address.js";
import { h, redraw, update } from "./dom.js";
import { connection, feed, feedsOf, LOST, saved, subscribe } from "./feeds.js";
import { clock, day, time } from "./format.js";
import { MENU, menuUrl, pageNamed } from "./pages.js";
import { save } from "./save.js";
import { openSearch, searchDialog } from "./search.js";
import * as ui from "./widgets.js";

const PERIODS = { "15m": "", "1h": 3600, "6h": 21600, "24h": 86400, "7d": 604800 };
const LOGO = document.querySelector("link[rel=icon]").href;

let saving = {};
let shownPage = null;
let frame = 0;

const icon = (d) => h("svg.icon", { viewBox: "0 0 16 16", "aria-hidden": true }, h("path", { d }));
const focusMain = () => document.querySelector("main").focus({ preventScroll: true });

function menu(current, overview) {
  const needs = Object.keys(overview?.needs ?? {}).length;
  const shown = current.under ?? current.page;
  const groups = [...Map.groupBy(MENU, ({ group }) => group)];
  const option = ({ page, title }) => h("option", { value: page, selected: page === shown }, title);
  const item = ({ page, title, icon: path }) =>
    h(
      "a",
      { href: menuUrl(page), "aria-current": page === shown && "page" },
      icon(path),
      title,
      page === "overview" && needs > 0 && h("span.badge", { title: "Needs you" }, needs),
    );
  return h(
    "nav",
    { "aria-label": "Pages" },
    h("button.skip", { onclick: focusMain }, "Skip to the content"),
    h(".brand", h("img", { src: LOGO, alt: "" }), h("strong", "fdn"), ui.quiet(overview?.cluster)),
    groups.map(([group, pages]) => [h("small", group), pages.map(item)]),
    h(
      "select",
      { key: shown, "aria-label": "Page", onchange: ({ target }) => (location.hash = menuUrl(target.value)) },
      groups.map(([label, pages]) => h("optgroup", { label }, pages.map(option))),
    ),
    h("footer", overview && h("p", `Served by ${overview.served_by}`), h("p", connection.session.role)),
  );
}

function toolbar(overview, trouble) {
  const { from, to } = period();
  const range = from && `${time(from)} to ${time(to)}`;
  const coverage = ({ collected_at, status }) => (collected_at ? status.coverage : "Asking the nodes…");
  const isWhole = ({ answered, total }) => answered === total;
  const cleared = { from: null, to: null };
  const age = ({ at }) =>
    saved ? `saved ${day(at)} ${clock(at)}` : connection.paused ? `paused at ${time(at)}` : time(at);
  return h(
    "header.toolbar",
    h(
      "p.coverage",
      overview && [
        ui.mark(trouble || !overview.collected_at ? "gone" : isWhole(overview.status) ? "ok" : "warn"),
        h("span", { role: "status" }, trouble ? "Out of date" : coverage(overview)),
        ui.quiet(" · ", age(overview)),
      ],
    ),
    h(
      ".tools",
      range &&
        (saved
          ? ui.tag(range)
          : h("a.range", { href: changedUrl(cleared), title: "Clear the range (Esc)" }, range, " ×")),
      !saved && ui.choice("Period", "last", PERIODS, cleared),
      ui.button(["Search", h("kbd", "/")], openSearch),
      !saved && ui.button(connection.paused ? "Resume" : "Pause", togglePause),
      !saved &&
        h(
          "button",
          { disabled: !overview || saving.busy, onclick: () => saveFile(overview) },
          saving.busy ? "Saving…" : "Save",
        ),
      h(
        "button",
        { "aria-label": "Switch between light and dark", onclick: toggleTheme },
        icon("M13.5 9.5A5.7 5.7 0 1 1 6.5 2.5a5 5 0 0 0 7 7z"),
      ),
    ),
  );
}

function togglePause() {
  connection.paused = !connection.paused;
  redraw();
}

async function saveFile(overview) {
  saving = { busy: true };
  redraw();
  saving = {
    error: await save(overview).catch(({ message }) => ({ message: "The page was not saved.", hint: message })),
  };
  redraw();
}

function toggleTheme() {
  const { dataset } = document.documentElement;
  dataset.theme = dataset.theme ? "" : matchMedia("(prefers-color-scheme: dark)").matches ? "light" : "dark";
  withStorage((storage) => storage.setItem("fdn-theme", dataset.theme));
}

function withStorage(use) {
  try {
    return use(localStorage);
  } catch {
    return null; // the browser blocks storage: the theme lasts until the next load
  }
}

function content(page, overview) {
  try {
    return page.draw(address(), overview);
  } catch (error) {
    console.error(error);
    return ui.problem({ message: "This page cannot show the node's answer.", hint: error.message });
  }
}

function drawBody() {
  const { data: overview, error, fresh } = feed("overview", period());
  const { name, id } = address();
  const page = pageNamed(address().page);
  const key = `${page.page} ${name ?? id}`;
  const lost = { message: LOST, hint: "The page keeps trying. Any other node can serve the dashboard too." };
  const trouble = connection.lost ? (connection.refusal ?? lost) : error;
  const problems = [trouble, saving.error].filter(Boolean);
  const focused = document.activeElement;
  update(document.body, [
    menu(page, overview),
    toolbar(overview, trouble),
    h(
      "main",
      { key, tabindex: -1, "data-page": page.page },
      h(".live", { role: "alert" }, problems.map(ui.problem)),
      h(
        ".live",
        { class: trouble && "outdated", "aria-busy": !fresh || !overview?.collected_at },
        overview && content(page, overview),
      ),
    ),
    searchDialog(overview ?? {}),
    actionDialog(),
  ]);
  if (document.activeElement === document.body) focused.focus({ preventScroll: true }); // its row has moved
  if (shownPage && shownPage !== key) {
    scrollTo(0, 0);
    focusMain();
  }
  shownPage = key;
  const sign = trouble ? "? " : ({ bad: "✕ ", warn: "▲ " }[overview?.status.level] ?? "");
  document.title = `${sign}${name ?? page.title} · ${overview?.cluster ?? "fdn"}`;
  if (overview && !performance.getEntriesByName("painted").length) performance.mark("painted");
}

function draw() {
  cancelAnimationFrame(frame);
  frame = 0;
  const before = document.querySelector("dialog");
  subscribe(feedsOf(drawBody));
  const dialog = document.querySelector("dialog");
  if (dialog !== before) dialog?.showModal();
}

addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.target.closest("input, dialog")) return;
  if (event.key === "Escape" && period().from && !saved) change({ from: null, to: null });
  if (event.key === "/") {
    event.preventDefault();
    openSearch();
    draw(); // at once, so that the next key lands in the dialog
  }
});
for (const type of ["redraw", "resize"]) addEventListener(type, () => (frame ||= requestAnimationFrame(draw)));
for (const type of ["hashchange", "visibilitychange", "input"]) addEventListener(type, draw);

document.documentElement.dataset.theme = withStorage((storage) => storage.getItem("fdn-theme")) ?? "";
if (saved?.hash && !location.hash) location.replace(saved.hash);
draw();
