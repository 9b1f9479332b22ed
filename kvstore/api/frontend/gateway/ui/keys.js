// The key browser: one page of keys, the history of the selected key, and live changes under the prefix.
//
// `readable` lists the [start, end) key ranges that the user may read.
// The size of each response is bounded, however many keys exist.
// Keys that share a prefix up to the next "/" are shown as one folder.

import { TooLarge, intersect, poll, prefixEnd, range, sleep, stampOf, watch } from "./api.js";
import {
  badge, byId, code, element, errorNote, escapeBytes, formatInteger, formatSize, hex, link, muted, note, render, table,
  toByteArray,
} from "./view.js";

const PAGE_ROWS = 25;
const VERSIONS_MAX = 5;
const HISTORY_BYTES_MAX = 1 << 20;
const PREVIEW_BYTES = 16 << 10;
const CHANGES_MAX = 20;
const CHANGE_PREVIEW_BYTES = 24;
const WATCH_BYTES_PER_S = 64 << 10; // limited because encoding events as JSON is expensive for the server
const REFRESH_MS = 2000;
const CHANGES_RENDER_MS = 300;

let recent = {}; // the recent changes, which are kept while the prefix stays the same

/**
 * Show the page until `signal` aborts. `view` holds the URL's parameters: the `prefix` to list, the key `from` which
 * the list starts, the selected `key`, and the `revision` at which to show that key.
 */
export function openKeys(view, readable, signal) {
  const ranges = intersect(readable, view.prefix, prefixEnd(view.prefix));
  const showError = id => error => render(id, errorNote(error.message));
  renderBreadcrumbs(view.prefix);
  poll(REFRESH_MS, signal, () => refreshList(view, ranges, signal), showError("keys"));

  render("history", note(view.key ? "Loading…" : "Select a key to see its value and earlier versions."));
  if (view.key) followHistory(view, signal);

  if (recent.prefix !== view.prefix) recent = { prefix: view.prefix, changes: [] };
  renderChanges(view);
  render("watch-state", byId("pause").checked && "Paused. Changes made meanwhile will not be listed.");
  if (ranges.length && !byId("pause").checked) followChanges(view, ranges, signal);
}

function renderBreadcrumbs(prefix) {
  // Split after each "/" other than a leading one.
  const parents = [...prefix.matchAll(/(?:^\/)?[^/]*\/|[^]+/g)].map(({ 0: part, index }) =>
    [muted(" › "), link("keys", { prefix: prefix.slice(0, index + part.length) }, code(part))]);
  render("breadcrumbs", link("keys", {}, "All keys"), parents);
}

async function refreshList(view, ranges, signal) {
  const { prefix, from = "" } = view;
  let count = 0;
  for (const keyRange of ranges) count += (await range(keyRange, { count_only: true }, signal)).count;
  const entries = await listEntries(prefix, from, ranges, signal);
  const rows = entries.slice(0, PAGE_ROWS).map(({ key, isFolder, version, mod_revision }) => {
    const name = code(key.slice(prefix.lastIndexOf("/") + 1) || key);
    if (isFolder) return [link("keys", { prefix: key }, name), muted("folder"), ""];
    const anchor = link("keys", { prefix, from, key }, name);
    if (key === view.key) anchor.ariaCurrent = "true";
    return [anchor, version, mod_revision];
  });
  const empty = ranges.length ? "No keys have this prefix." : "You may not read any keys with this prefix.";
  render("key-count", formatInteger(count));
  render("keys",
    rows.length ? table(["Key", "Version", "Revision"], rows) : note(empty),
    element("p", { class: "row" },
      from !== "" && link("keys", { prefix }, "First page"),
      entries.length > PAGE_ROWS && link("keys", { prefix, from: entries[PAGE_ROWS].key }, "Next page")));
}

/** Return a page of keys and folders that starts at `from`, and the first entry of the next page if there is one. */
async function listEntries(prefix, from, ranges, signal) {
  const entries = [];
  while (entries.length <= PAGE_ROWS) {
    const [keyRange] = intersect(ranges, from, prefixEnd(prefix));
    if (!keyRange) break;
    const { pairs, more } = await range(keyRange, { keys_only: true, limit: PAGE_ROWS + 1 - entries.length }, signal);
    for (const pair of pairs) {
      if (pair.key < from) continue; // the key is inside the folder that was just listed
      // Searching from 1 or later keeps a leading "/" from becoming a folder of its own.
      const folder = pair.key.slice(0, pair.key.indexOf("/", prefix.length || 1) + 1);
      entries.push(folder ? { key: folder, isFolder: true } : pair);
      from = folder ? prefixEnd(folder) : `${pair.key}\0`;
    }
    if (!more && from < keyRange[1]) from = keyRange[1]; // move past the end of this range
  }
  return entries;
}

/** Keep the history up to date. Values can be large, so they are only fetched after a change. */
function followHistory(view, signal) {
  let shownRevision = null;
  poll(REFRESH_MS, signal, async () => {
    const latest = await readKey(view.key, { revision: view.revision, keys_only: true }, signal);
    if (latest?.mod_revision === shownRevision) return;
    const history = await describeHistory(view, signal);
    const current = view.revision && [" · ", link("keys", { ...view, revision: "" }, "Show current value")];
    render("history", element("p", {}, code(view.key, PREVIEW_BYTES), current), history);
    shownRevision = latest?.mod_revision;
  }, error => {
    shownRevision = null;
    render("history", errorNote(error.message));
  });
}

async function readKey(key, options, signal) {
  return (await range([key, ""], options, signal)).pairs[0];
}

/** Walk back through a key's versions, by reading it just before each modification. */
async function describeHistory(view, signal) {
  const parts = [];
  let revision = view.revision, bytes = 0;
  while (parts.length < VERSIONS_MAX && bytes < HISTORY_BYTES_MAX) {
    let pair;
    try {
      pair = await readKey(view.key, { revision }, signal);
    } catch (error) {
      if (!error.message.includes("compacted")) throw error;
      return [parts, note("Older versions have been compacted.")];
    }
    if (!pair) return [parts, note("The key does not exist.")];
    parts.push(describeVersion(pair, await stampOf(pair, signal)));
    if (pair.version === "1") return [parts, note(`Created at revision ${pair.create_revision}.`)];
    bytes += pair.value.length;
    revision = revisionBefore(pair);
  }
  return [parts, element("p", {}, link("keys", { ...view, revision }, "Older versions"))];
}

const revisionBefore = pair => String(BigInt(pair.mod_revision) - 1n);

function describeVersion({ value, version, mod_revision, lease }, stamp) {
  // `render` reuses an element, with its old click handler, if its attributes are unchanged. The revision in the label
  // prevents it from reusing the button of another version.
  const button = element("button", { "aria-label": `Download revision ${mod_revision}` }, "Download");
  button.addEventListener("click", () => {
    const href = URL.createObjectURL(new Blob([toByteArray(value)], { type: "application/octet-stream" }));
    element("a", { href, download: `value-${mod_revision}.bin` }).click();
    URL.revokeObjectURL(href);
  });
  const details = `revision ${mod_revision} · ${formatSize(value.length)}${lease ? ` · lease ${hex(lease)}` : ""}`;
  return element("div", { class: "version" },
    element("div", { class: "row" }, element("b", {}, `Version ${version}`), muted(details), button),
    stamp.length > 0 && note(stamp.join(" · ")),
    element("pre", { tabindex: 0 }, escapeBytes(value, { bytesMax: PREVIEW_BYTES, multiline: true })),
    value.length > PREVIEW_BYTES && note(`Only the first ${formatSize(PREVIEW_BYTES)} are shown.`));
}

/** Watch `ranges`. If changes come too fast, drop the watch and start a new one later instead of lagging. */
async function followChanges(view, ranges, signal) {
  const timer = setInterval(() => renderChanges(view), CHANGES_RENDER_MS);
  signal.addEventListener("abort", () => clearInterval(timer));
  let state = "Watching this prefix.";
  while (!signal.aborted) {
    try {
      for await (const events of watch(ranges, WATCH_BYTES_PER_S, signal)) {
        render("watch-state", state);
        recent.changes = [...events.reverse(), ...recent.changes].slice(0, CHANGES_MAX);
      }
    } catch (error) {
      if (signal.aborted) return;
      const exceedsWatchRate = error instanceof TooLarge;
      state = exceedsWatchRate
        ? "Too much is changing, so this is a sample. Choose a longer prefix to see every change."
        : "Watching again. Changes made during the interruption are not listed.";
      render("watch-state", exceedsWatchRate ? state : `Interrupted: ${error.message}. Retrying…`);
    }
    await sleep(REFRESH_MS);
  }
}

function renderChanges(view) {
  const rows = recent.changes.map(change => [
    change.mod_revision,
    change.isDelete ? badge("bad", "delete") : badge("good", "put"),
    link("keys", { ...view, key: change.key, revision: change.isDelete && revisionBefore(change) }, code(change.key)),
    code(change.value, CHANGE_PREVIEW_BYTES),
  ]);
  render("changes", rows.length > 0 && table(["Revision", "Event", "Key", "Value"], rows));
}
