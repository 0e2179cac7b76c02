// Changes by an operator. Each asks for confirmation in a dialog, which stays open if the cluster refuses.

import { h, redraw } from "./dom.js";
import { connection, refresh, request } from "./feeds.js";
import { button, problem } from "./widgets.js";

let pending = null;

/**
 * A button that readers do not get. `effect` tells the operator what will happen, and `done` runs after a success.
 * `fields` maps each name to its label, first value and element.
 */
export function action(label, name, values, { about, effect, done, fields = {} } = {}) {
  const open = () => {
    pending = { label, name, values, about, effect, done, fields };
    redraw();
  };
  return connection.session.role === "operator" && button(label, open);
}

export function actionDialog() {
  if (!pending) return null;
  const { label, about, effect, fields, typed, error, busy } = pending;
  const field = ([name, [title, value, tag = "input"]]) =>
    h("label", title, h(tag, { name, value: typed?.[name] ?? value, required: tag === "input" }));
  const onclose = () => {
    pending = null;
    redraw();
  };
  return h(
    "dialog",
    { key: "action", "aria-label": label, onclose },
    h(
      "form",
      { onsubmit, spellcheck: "false", autocomplete: "off" },
      h("h2", label, " ", about),
      effect && h("p.quiet", effect),
      Object.entries(fields).map(field),
      h("div", { role: "alert" }, error && problem(error)),
      h(
        ".tools",
        button(busy ? "Hide" : "Cancel", ({ target }) => target.closest("dialog").close()),
        h("button.primary", { disabled: busy }, busy ? "Waiting…" : "Confirm"),
      ),
    ),
  );
}

async function onsubmit(event) {
  event.preventDefault();
  if (pending.busy) return;
  const typed = Object.fromEntries(new FormData(event.target));
  const sent = Object.assign(pending, { typed, busy: true, error: null });
  const body = JSON.stringify({ ...sent.values, ...typed });
  const headers = { "Content-Type": "application/json", "X-CSRF-Token": connection.session.csrf };
  redraw();
  try {
    await request(`api/action/${sent.name}`, { method: "POST", headers, body });
    event.target.closest("dialog").close();
    sent.done?.();
  } catch (error) {
    Object.assign(sent, { busy: false, error });
    pending ??= sent; // a hidden dialog returns with its failure
  }
  refresh();
}
