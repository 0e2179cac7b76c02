// Changes by an operator. Each asks for confirmation in a dialog, which stays open if the cluster refuses.

import { spell } from "./address.js";
import { h, redraw } from "./dom.js";
import { connection, refresh, request } from "./feeds.js";
import { count } from "./format.js";
import { button, problem } from "./widgets.js";

const OUTCOME = "The action may have taken effect. Look at the page before you repeat it.";

let pending = null;

/**
 * A button that readers do not get. `effect` tells the operator what will happen, and `done` runs after a success.
 * `fields` maps each name to its label, first value and element.
 * A bulk action has `bulk`: a `feed` that takes `values` and lists what they select, and the `noun` for one of those.
 * Its dialog counts that selection, and the action changes nothing else.
 */
export function action(label, name, values, { about, effect, done, fields = {}, bulk } = {}) {
  const drawnFor = location.hash;
  const open = ({ currentTarget }) => {
    currentTarget.focus(); // applies a filter that is being typed
    if (location.hash !== drawnFor) {
      dispatchEvent(new Event("hashchange")); // draws at once, and so gives the button the filter's values
      const isSame = currentTarget.isConnected && currentTarget.textContent === label;
      return isSame && currentTarget.onclick({ currentTarget });
    }
    pending = { label, name, values, about, effect, done, fields, bulk };
    if (bulk) select(pending);
    redraw();
  };
  return connection.session.role === "operator" && button(label, open);
}

async function select(opened) {
  try {
    opened.selection = await request(`api/feed/${spell(opened.bulk.feed, opened.values)}`);
  } catch (error) {
    opened.error = error;
  }
  redraw();
}

export function actionDialog() {
  if (!pending) return null;
  const { label, about, effect, fields, typed, error, busy, bulk, selection } = pending;
  const counted = bulk && (selection ? count(selection.count, bulk.noun) : `${bulk.noun}s`);
  const isCounting = bulk && !selection && !error;
  const disabled = busy || (bulk && !selection?.count);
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
      h("h2", [bulk ? `${label}:` : label, counted, about].filter(Boolean).join(" ")),
      effect && h("p.quiet", effect),
      selection?.note && problem({ message: selection.note }),
      Object.entries(fields).map(field),
      h("div", { role: "alert" }, error && problem(error)),
      h(
        ".tools",
        button(busy ? "Hide" : "Cancel", ({ target }) => target.closest("dialog").close()),
        h("button.primary", { disabled }, busy ? "Waiting…" : isCounting ? "Counting…" : "Confirm"),
      ),
    ),
  );
}

async function onsubmit(event) {
  event.preventDefault();
  if (pending.busy) return;
  const typed = Object.fromEntries(new FormData(event.target));
  const sent = Object.assign(pending, { typed, busy: true, error: null });
  const body = JSON.stringify({ ...sent.values, ...typed, selected: sent.selection?.selected });
  const headers = { "Content-Type": "application/json", "X-CSRF-Token": connection.session.csrf };
  redraw();
  try {
    await request(`api/action/${sent.name}`, { method: "POST", headers, body });
    event.target.closest("dialog").close();
    sent.done?.();
  } catch (error) {
    if (error.isLost) error.hint = OUTCOME;
    Object.assign(sent, { busy: false, error });
    pending ??= sent; // a hidden dialog returns with its failure
  }
  refresh();
}
