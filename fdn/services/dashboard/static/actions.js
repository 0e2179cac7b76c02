// Changes by an operator. Each asks for confirmation in a dialog, which stays open if the cluster refuses.

import { h, redraw } from "./dom.js";
import { connection, refresh, request } from "./feeds.js";
import { button, problem } from "./widgets.js";

let pending = null;

/** A button that readers do not get. `fields` maps each name to its label, first value and element. */
export function action(label, name, values, { about, fields = {} } = {}) {
  const open = () => {
    pending = { label, name, values, about, fields };
    redraw();
  };
  return connection.session.role === "operator" && button(label, open);
}

export function actionDialog() {
  if (!pending) return null;
  const { label, about, fields, error, busy } = pending;
  const field = ([name, [title, value, tag = "input"]]) =>
    h("label", title, h(tag, { name, value, spellcheck: "false", autocomplete: "off", required: tag === "input" }));
  const onclose = () => {
    pending = null;
    redraw();
  };
  return h(
    "dialog",
    { key: "action", "aria-label": label, onclose },
    h(
      "form",
      { onsubmit },
      h("h2", label, " ", about),
      Object.entries(fields).map(field),
      h("div", { role: "alert" }, error && problem(error)),
      h(
        ".tools",
        button("Cancel", ({ target }) => target.closest("dialog").close()),
        h("button.primary", { disabled: busy }, "Confirm"),
      ),
    ),
  );
}

async function onsubmit(event) {
  event.preventDefault();
  if (pending.busy) return;
  const sent = Object.assign(pending, { busy: true, error: null });
  const body = JSON.stringify({ ...sent.values, ...Object.fromEntries(new FormData(event.target)) });
  const headers = { "Content-Type": "application/json", "X-CSRF-Token": connection.session.csrf };
  redraw();
  try {
    await request(`api/action/${sent.name}`, { method: "POST", headers, body });
    event.target.closest("dialog").close();
  } catch (error) {
    Object.assign(sent, { busy: false, error });
  }
  refresh();
}
