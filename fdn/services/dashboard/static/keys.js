// The key-value store. An edit or a deletion applies only to the revision that the operator saw.

import { action } from "./actions.js";
import { changedUrl } from "./address.js";
import { h } from "./dom.js";
import { bytes } from "./format.js";
import * as ui from "./widgets.js";

const KEYS = [
  ui.column("Key", "name", (key, row) => [
    h("a", { href: changedUrl({ key }) }, key),
    " ",
    row.ephemeral && ui.tag("ephemeral"),
  ]),
  ui.prose("Value", "value", (value, row) => [ui.code(value), " ", ui.tag(row.form)]),
  ui.figure("Size", "size", bytes),
  ui.figure("Revision", "modified"),
];

export function keysPage({ prefix, start, key }) {
  const draw = ({ rows, next }) => [
    ui.table("keys", ui.rowsOf(rows), KEYS, {
      first: Infinity,
      none: prefix ? "No key has this prefix." : "The store is empty.",
    }),
    next && h("p.note", h("a", { href: changedUrl({ start: next }) }, "Next keys")),
  ];
  const create = action(
    "New key",
    "kv.put",
    { modified: 0 },
    { fields: { key: ["Key", prefix], value: ["Value", "", "textarea"] } },
  );
  return [
    ui.heading("Keys and values", ui.filter("Prefix", "prefix", { start: null }), create),
    key && ui.live("key", { key }, (row) => valueCard(key, row)),
    ui.card("Keys", ui.live("keys", { prefix, start }, draw)),
  ];
}

function valueCard(key, { value, form, modified, ephemeral }) {
  const close = h("a", { href: changedUrl({ key: null }) }, "Close");
  if (!modified) return ui.card(key, ui.empty("This key does not exist."), close);
  const isEditable = !form && !ephemeral && !value.includes("\r"); // a text area drops carriage returns
  return ui.card(
    key,
    h("pre", value),
    ui.tag(form),
    isEditable &&
      action("Edit", "kv.put", { key, modified }, { about: key, fields: { value: ["Value", value, "textarea"] } }),
    action("Delete", "kv.delete", { key, modified }, { about: key, effect: "This cannot be undone." }),
    close,
  );
}
