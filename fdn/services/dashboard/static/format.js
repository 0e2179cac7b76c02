// Figures and times as text. An unknown value is a dash, never a zero.

const known = (format) => (value) => (value == null ? "–" : format(value));
const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const timeOfDay = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const dayOfYear = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });

const scaled = (units) =>
  known((value) => {
    const [unit, size] = Object.entries(units).findLast(([, size], index) => !index || value >= size);
    return `${number(value / size)}\u00a0${unit}`;
  });

export const number = known((value) => (Math.abs(value) < 10 ? `${+value.toPrecision(2)}` : whole.format(value)));
export const percent = known((share) => `${number(share * 100)}\u00a0%`);
export const bytes = scaled({ B: 1, KiB: 2 ** 10, MiB: 2 ** 20, GiB: 2 ** 30, TiB: 2 ** 40 });
export const millis = scaled({ ms: 1, s: 1e3, min: 6e4, h: 36e5, d: 864e5 });
export const seconds = known((value) => millis(value * 1000));
export const clock = (at) => timeOfDay.format(at * 1000);
export const day = (at) => dayOfYear.format(at * 1000);
export const time = known((at) => (day(at) === day(Date.now() / 1000) ? clock(at) : `${day(at)} ${clock(at)}`));
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
export const place = ({ file, line }) => (file ? `${file.split("/").pop()}:${line}` : "");

/** Compare names as people do: n2 comes before n10. */
export const compare = new Intl.Collator("en", { numeric: true }).compare;
