// The state of the page, kept in the URL's fragment: #service?name=orders&last=3600.

const query = (values) => String(new URLSearchParams(Object.entries(values).filter(([, value]) => value)));
let parsed = {};

/** Spell a page or a feed with those of its parameters that are set. */
export const spell = (name, values = {}) => [name, query(values)].filter(Boolean).join("?");

/** The current `page` and its parameters. */
export function address() {
  if (parsed.hash !== location.hash) {
    const [, page, values] = location.hash.match(/^#?([^?]*)(.*)/);
    const state = { ...Object.fromEntries(new URLSearchParams(values)), page: page || "overview" };
    if (!(state.last > 0)) delete state.last;
    if (!(0 < state.from && +state.from < state.to && state.to < 1e11)) state.from = state.to = undefined;
    parsed = { hash: location.hash, state };
  }
  return parsed.state;
}

/** The length of the time axis, and the selected range. Links keep them. */
export function period() {
  const { last, from, to } = address();
  return { last, from, to };
}

export const pageUrl = (page, values) => `#${spell(page, { ...values, ...period() })}`;

/** The URL of the current page with some parameters changed. */
export function changedUrl(changes) {
  const { page, ...values } = address();
  return `#${spell(page, { ...values, ...changes })}`;
}

export function change(changes) {
  location.hash = changedUrl(changes);
}
