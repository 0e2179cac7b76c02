// The pieces that all pages share: cards, tables, status marks, links and filters.

import { address, change, changedUrl, pageUrl } from "./address.js";
import { h } from "./dom.js";
import { feed } from "./feeds.js";
import { compare, millis, number, percent, time } from "./format.js";

const LEVELS = { bad: "failing", warn: "warning", ok: "healthy", gone: "inactive", info: "change" };
const NAMES_MAX = 6;
const NARROW_MAX = 4;
const LINE_MAX = 200;

/** A level as a shape and a colour. */
export const mark = (level) => h("span.mark", { class: level, role: "img", "aria-label": LEVELS[level] });
export const rank = (row) => Object.keys(LEVELS).indexOf(row.level);
export const byName = (a, b) => compare(a.name, b.name);
export const worstFirst = (a, b) => rank(a) - rank(b) || byName(a, b);
export const newestFirst = (a, b) => b.at - a.at || byName(b, a);

/** The values of a map as sorted rows, each with its key as `name`. */
export const rowsOf = (map, order = byName) =>
  Object.entries(map ?? {})
    .map(([name, row]) => ({ ...row, name }))
    .sort(order);

export const link = (page, values, ...text) => h("a", { href: pageUrl(page, values) }, text);
export const nodeLink = (name) => name && link("node", { name }, name);
export const clientLink = (name, client = name) => name && link("client", { client }, name);
/** The client that has run something, with its node, or else the node. */
export const runner = (node, { client }) => (client ? [clientLink(client), quiet(` via ${node}`)] : nodeLink(node));
export const serviceLink = (name) => name && link("service", { name }, name);
export const traceLink = (id) => id && link("trace", { id }, h("code", id.slice(0, 8)));
export const tag = (text) => text && h("span.tag", text);
export const quiet = (...text) => h("span.quiet", text);
export const code = (text) => h("code", text);
export const empty = (...text) => h("p.empty", text);
export const button = (text, onclick) => h("button", { type: "button", onclick }, text);
export const columns = (...cards) => h(".columns", cards);

/** Code, of which a long text shows only its beginning until the reader opens it. */
export function excerpt(text) {
  const [first] = text.split("\n");
  if (first.length === text.length && text.length <= LINE_MAX) return code(text);
  const rest = text.slice(Math.min(first.length + 1, LINE_MAX));
  return h("details.excerpt", h("summary", code(first.slice(0, LINE_MAX))), code(rest));
}

/** Say that a list is cut. */
export const cut = (isCut, text) => isCut && h("p.note", text);

/** The first few of many names. */
export function several(names = [], show = nodeLink) {
  const more = names.length - NAMES_MAX;
  return h(
    "span.several",
    names.slice(0, NAMES_MAX).map((name) => show(name)),
    more > 0 && quiet(`+${number(more)}`),
  );
}

export const heading = (title, ...tools) => h(".heading", { key: "heading" }, h("h1", title), h(".tools", tools));

export function card(title, body, ...tools) {
  return h("section.card", { key: title, "data-card": title }, h("header", h("h2", title), h(".tools", tools)), body);
}

/** A row of labelled figures. */
export function facts(values) {
  const given = Object.entries(values).filter(([, value]) => value != null && value !== "");
  return h(
    "dl.facts",
    given.map(([label, value]) => h("div", h("dt", label), h("dd", value))),
  );
}

/** Show the `commands` in a node's message as code. */
const withCode = (text = "") => text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? code(part) : part));

export const problem = ({ message, hint }) =>
  h("p.problem", mark("warn"), h("span", withCode(message), hint && [h("br"), quiet(withCode(hint))]));

/** Draw a feed with its state: loading, outdated, failed, or lacking the answers of some nodes. */
export function live(name, values, draw) {
  const { data, error, fresh } = feed(name, values);
  const missing = Object.keys(data?.missing ?? {});
  return h(
    ".live",
    { key: name, "aria-busy": !fresh },
    error && problem(error),
    data ? h(".live", { class: error && "outdated" }, draw(data)) : !error && empty("Loading…"),
    missing.length > 0 && h("p.note", "No answer from ", several(missing)),
  );
}

/** A table column of text, or of figures. `show` takes the field's value and its row. */
export const column = (title, field, show = (value) => value, kind = "") => ({ title, field, show, kind });
export const figure = (title, field, show = number) => column(title, field, show, "figure");
export const prose = (title, field, show) => column(title, field, show, "prose");
export const moment = (title = "Time", field = "at") => column(title, field, time, "moment");

export const CALL_COLUMNS = [
  figure("Calls/s", "rate"),
  figure("Errors", "errors", (share) => h(share ? "strong.bad" : "span.quiet", percent(share))),
  column("p50", "p50_ms", millis, "figure wide"),
  figure("p99", "p99_ms", millis),
];

/** A sortable table that shows its `first` rows. The address holds its order and its expansion under `id`. */
export function table(id, rows, fields, { none = "None.", first = 50 } = {}) {
  if (!rows.length) return empty(none);
  const { [`${id}.sort`]: sort = "", [`${id}.all`]: all } = address();
  const [sign, sorted] = sort.startsWith("-") ? [-1, sort.slice(1)] : [1, sort];
  const order = (a, b) => (typeof (a ?? b) === "number" ? (a ?? -1) - (b ?? -1) : compare(a ?? "", b ?? ""));
  if (fields.some(({ field }) => field === sorted)) rows = rows.toSorted((a, b) => sign * order(a[sorted], b[sorted]));
  const head = ({ title, field, kind }) => {
    const orders = kind === "figure" ? [`-${field}`, field] : [field, `-${field}`];
    const href = changedUrl({ [`${id}.sort`]: orders[orders.indexOf(sort) + 1] });
    const direction = field === sorted && (sign > 0 ? "ascending" : "descending");
    return h("th", { class: kind, "aria-sort": direction }, field ? h("a", { href }, title) : title);
  };
  const line = (row) =>
    h(
      "tr",
      { key: row.name },
      fields.map(({ title, field, show, kind }) =>
        h("td", { class: kind, "data-label": field && kind.includes("figure") && title }, show(row[field], row)),
      ),
    );
  const narrow = fields.filter(({ kind }) => !kind.includes("wide")); // on a phone, long rows take several lines
  const isStacked = narrow.length > NARROW_MAX || narrow.some(({ kind }) => kind.includes("prose"));
  const toggle = { href: changedUrl({ [`${id}.all`]: !all }) };
  return [
    h(
      ".scroll",
      { key: id },
      h(
        "table",
        { "aria-label": id, class: isStacked && "stacked" },
        h("thead", h("tr", fields.map(head))),
        h("tbody", (all ? rows : rows.slice(0, first)).map(line)),
      ),
    ),
    rows.length > first && h("p.note", h("a", toggle, all ? "Show fewer" : `Show all ${number(rows.length)}`)),
  ];
}

/** Links that set one parameter of the address. `options` maps each label to its value. */
export function choice(label, parameter, options, also = {}) {
  const current = address()[parameter] ?? "";
  const option = ([text, value]) =>
    h("a", { href: changedUrl({ [parameter]: value, ...also }), "aria-current": current === String(value) }, text);
  return h(".choice", { role: "group", "aria-label": label }, Object.entries(options).map(option));
}

/** A text field that sets one parameter of the address. */
export function filter(label, parameter, also = {}) {
  const onchange = (event) => change({ [parameter]: event.target.value, ...also });
  const value = address()[parameter] ?? "";
  return h("input", {
    key: parameter,
    name: parameter,
    "aria-label": label,
    placeholder: label,
    spellcheck: "false",
    value,
    onchange,
  });
}

export const contains = (text, part = "") => text.toLowerCase().includes(part.toLowerCase());
