// Builds DOM elements and formats numbers and byte strings. A byte string is a string with one character per byte.
// A `tone` is a CSS color class: good, warning, bad, accent or neutral. Data only ever becomes text, never markup.

const SVG_TAGS = new Set(["svg", "line", "path", "text"]);
const UTF8 = new TextDecoder("utf-8", { ignoreBOM: true });
/** One multi-byte UTF-8 sequence, or else any single byte. */
const CHARACTER = /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[^]/g;
const UNPRINTABLE = /[\p{C}\p{Zl}\p{Zp}\ufffd]/u; // includes the control characters that reverse the direction of text

export const byId = id => document.getElementById(id);

/** Create an element. Attributes and children that are false or undefined are left out. */
export function element(tag, attributes, ...children) {
  const node = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (isPresent(value)) node.setAttribute(name, value);
  }
  node.append(...children.flat(Infinity).filter(isPresent));
  return node;
}

const isPresent = value => value !== false && value !== undefined;

/** Set the children of the element `id`. Unchanged nodes are kept, to preserve the focus and selected text. */
export function render(id, ...children) {
  const parent = byId(id);
  const focused = document.activeElement;
  patchChildren(parent, element("div", {}, children));
  if (focused?.isConnected === false) { // the focused element was replaced, so focus a link with the same text
    const replacement = [...parent.querySelectorAll("a")].find(a => a.textContent === focused.textContent);
    replacement?.focus({ preventScroll: true });
  }
}

function patchChildren(current, wanted) {
  const children = [...wanted.childNodes];
  children.forEach((child, index) => {
    const old = current.childNodes[index];
    if (!old) current.append(child);
    else if (old.cloneNode().isEqualNode(child.cloneNode())) patchChildren(old, child);
    else old.replaceWith(child);
  });
  while (current.childNodes.length > children.length) current.lastChild.remove();
}

export const muted = text => element("span", { class: "muted" }, text);
export const note = text => element("p", { class: "muted" }, text);
export const errorNote = text => element("p", { class: "error" }, text);
export const badge = (tone, text) => element("span", { class: `badge ${tone}` }, text);
export const code = (bytes, bytesMax = 200) => element("code", {}, escapeBytes(bytes, { bytesMax }));

export function banner(tone, title, text) {
  return element("div", { class: `banner ${tone}` }, element("strong", {}, title), element("p", {}, text));
}

export function table(headings, rows) {
  return element("table", {},
    element("thead", {}, element("tr", {}, headings.map(text => element("th", { scope: "col" }, text)))),
    element("tbody", {}, rows.map(cells => element("tr", {}, cells.map(cell => element("td", {}, cell))))));
}

/** Return the URL fragment of one of the web UI's pages. */
export function pageFragment(page, parameters) {
  return `#${page}?${new URLSearchParams(Object.entries(parameters).filter(([, value]) => value))}`;
}

export const link = (page, parameters, content) => element("a", { href: pageFragment(page, parameters) }, content);

export const formatInteger = value => BigInt(value ?? 0).toLocaleString("en");
export const plural = (count, one, many = `${one}s`) => `${formatInteger(count)} ${Number(count) === 1 ? one : many}`;
export const hex = id => BigInt(id).toString(16);

export function formatSize(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  const amount = Number((bytes / 1024 ** power).toFixed(1));
  const unit = ["B", "KiB", "MiB", "GiB", "TiB"][power];
  return `${amount} ${unit}`;
}

export function toByteArray(bytes) {
  return new Uint8Array(bytes.length).map((_, index) => bytes.charCodeAt(index));
}

/** Show printable UTF-8 as it is, and any other byte as \xNN. `multiline` keeps line breaks, tabs and backslashes. */
export function escapeBytes(bytes, { bytesMax = Infinity, multiline = false } = {}) {
  const text = bytes.slice(0, bytesMax + 3).replace(CHARACTER, (sequence, offset) => {
    if (offset >= bytesMax) return ""; // the three extra bytes were sliced only to complete the last character
    if (multiline && "\n\t\\".includes(sequence)) return sequence;
    if (sequence === "\\") return "\\\\";
    const character = sequence < "\x80" ? sequence : UTF8.decode(toByteArray(sequence));
    if (!UNPRINTABLE.test(character)) return character;
    return [...sequence].map(byte => `\\x${hex(byte.charCodeAt(0)).padStart(2, "0")}`).join("");
  });
  return bytes.length > bytesMax ? `${text}…` : text;
}

/** Convert typed text to a byte string; the inverse of `escapeBytes`. */
export function unescapeBytes(text) {
  return Array.from(new TextEncoder().encode(text), byte => String.fromCharCode(byte))
    .join("")
    .replace(/\\\\|\\x([0-9a-f]{2})/gi, (_, digits) => (digits ? String.fromCharCode(parseInt(digits, 16)) : "\\"));
}

/** Return a kv-client command that reaches this page's node as the signed-in user. `words` are byte strings. */
export function clientCommand(name, ...words) {
  const port = location.port || (location.protocol === "https:" ? 443 : 80); // kv-client would assume 2379
  const options = ["--endpoints", `${location.protocol}//${location.hostname}:${port}`];
  const user = sessionStorage.getItem("user");
  if (user) options.push("--user", String.fromCharCode(...new TextEncoder().encode(user)));
  return ["kv-client", name, ...options, ...words].map(quoteForShell).join(" ");
}

/** Quote a key as a shell argument. The key is untrusted, so it stays unquoted only if every character is safe. */
function quoteForShell(key) {
  if (/^[\w/.:-]+$/.test(key)) return key;
  const text = escapeBytes(key);
  if (!text.includes("\\")) return `'${text.replaceAll("'", "'\\''")}'`;
  // Escaped bytes need the $'...' syntax, which works in bash and zsh.
  return `$'${text.replace(/['!`$"]/g, character => `\\x${hex(character.charCodeAt(0))}`)}'`;
}
