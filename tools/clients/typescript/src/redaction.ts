// Removes credentials from the text of an error, by the patterns of `fdn/values/redaction.py`.

const WORD = "(?:passw(?:or)?d|passphrase|pwd|secret|token|credentials?|(?:api|access|private|secret)[_-]?key)";
const NAME = String.raw`(?:${WORD}|authorization|cookie)\\?["']? ?[=:] ?`;
const OPTION = `--[a-z-]{0,20}${WORD}`; // of a command, such as `--db-password`
// The password of a URL. One with a slash differs from a port and a path by its start, and ends before the next URL.
const URL_PASSWORD =
  String.raw`[^/\s]+(?=@)|[^/\s]+\.\.\.$` +
  String.raw`|(?!\d{1,5}[/?#,;"')])(?:(?!://)[^\s@])+(?:(?:@[^/\s]*)?(?=@)|(?<=\.\.\.)$)`;
// The one group that matches is the secret. A text that was shortened may end inside the secret.
const CREDENTIAL = new RegExp(
  [
    String.raw`(?:${NAME}|${OPTION}(?:\\?["'], ?| ))b?\\?(?:"((?:[^"\\\n]|\\.)+)|'((?:[^'\\\n]|\\.)+))`,
    String.raw`://(?!\[[\da-f:.]{2,45}\])[^/\s:]*:(${URL_PASSWORD})`,
    String.raw`\bbearer ([\w.~+/=-]{12,})`,
    "(-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----[^-]*)",
    "(?:authorization|cookie) ?[=:] ?(.+)",
    String.raw`(?!token ?[=:] ?\d{1,12}\b(?!-))${NAME}([^\s&"']+)`, // a fencing token is a number, and no secret
    String.raw`${OPTION} (?!-)([^\s"'\x60]+)`,
  ].join("|"),
  "gi",
);
const VENDOR_TOKEN = /\b(?:eyJ|sk-|sk_live_|ghp_|xox.-|AKIA)[\w.-]{16,}/g;
const REDACTED = "[redacted]";

/** Returns the first `length` characters of a text, with each credential replaced. */
export function redacted(text: string, length: number): string {
  return (text.length > length ? `${text.slice(0, length)}...` : text)
    .replace(CREDENTIAL, (found, ...groups) => found.slice(0, -groups.find(Boolean).length) + REDACTED)
    .replace(VENDOR_TOKEN, REDACTED)
    .slice(0, length)
    .toWellFormed();
}
