// Shows one page of leases, and the locks and elections in which they take part.
//
// As in etcd, each contender for the lock or election NAME owns the key NAME/<its lease id in hexadecimal>. The
// contender whose key was created first is the holder. A lock has several holders if they are readers of a read-write
// lock, or permits of a semaphore. Each reader or permit stores its description in a second key, as
// kvclient/recipes/locks.py explains.
//
// `readable` lists the [start, end) key ranges that the user may read, and `END` sorts after every key.

import { END, TooLarge, call, intersect, poll, prefixEnd, range, readKey } from "./api.js";
import { code, element, errorNote, formatInteger, hex, link, muted, note, plural, render, table } from "./view.js";

const PAGE_ROWS = 50;
const KEYS_SHOWN = 3;
const HOLDERS_SHOWN = 10;
const DESCRIPTION_BYTES_SHOWN = 256;
const SHARED_KINDS = ["read", "permit"]; // the value of a reader's key, and the value of a permit's key
const DESCRIPTION_KEY = /^(.*\/[0-9a-f]{8,16})\/(?:reader|one-of-([0-9]+))\/[0-9a-f]+$/s;
const SCANNED_KEYS_MAX = 2000;
const LEASE_BYTES_MAX = 256 << 10; // limits the response that lists one lease's keys
const REFRESH_MS = 3000;

/**
 * Show the page until `signal` aborts. `view` holds the URL's parameters: `prefix` selects leases by their keys,
 * `from` is the key at which the scan for leases starts, and `offset` is the number of leases to skip.
 */
export function openLeases(view, readable, signal) {
  const oversized = new Set(); // ids of leases with too many keys to fetch
  render("leases", note("Loading…"));
  poll(REFRESH_MS, signal, () => refresh(view, readable, oversized, signal), error =>
    render("leases", errorNote(`Cannot show leases, whose timers are kept by the leader: ${error.message}`)));
}

async function refresh(view, readable, oversized, signal) {
  const offset = Number(view.offset) || 0;
  const { found, nextKey } = await findLeases(view, readable, signal);
  const leases = [];
  for (const lease of found.slice(offset, offset + PAGE_ROWS)) {
    leases.push(await describeLease(lease, oversized, signal));
  }
  const live = leases.filter(lease => lease.TTL !== "-1"); // a TTL of -1 means that the lease is gone by now

  const lockPrefixes = new Set(live.flatMap(({ ID, keys = [] }) =>
    keys.filter(key => key.endsWith(`/${hex(ID)}`) && !DESCRIPTION_KEY.test(key))
      .map(key => key.slice(0, -hex(ID).length))));
  const locks = [];
  for (const lockPrefix of [...lockPrefixes].sort().slice(0, PAGE_ROWS)) {
    locks.push(...await lockRows(lockPrefix, readable, signal));
  }

  const next = offset + PAGE_ROWS < found.length
    ? { ...view, offset: offset + PAGE_ROWS }
    : nextKey && { prefix: view.prefix, from: nextKey };
  const isLaterPage = Boolean(offset || view.from);
  const lockScope = next || isLaterPage ? "of the leases on this page" : "";
  render("leases",
    card("locks", "Locks and elections", lockPrefixes.size > PAGE_ROWS ? `first ${PAGE_ROWS}` : lockScope,
      ["Name", "Holder's lease", "Holder", "Fencing token", "Waiting"], locks),
    card("lease-list", "Leases", `${formatInteger(found.length)}${nextKey ? " so far; more keys remain" : ""}`,
      ["ID", "Time left", "Keys"], live.map(leaseRow)),
    element("p", { class: "row" },
      isLaterPage && link("leases", { prefix: view.prefix }, "First page"),
      next && link("leases", next, "Next page")));
}

/** Find leases by scanning keys, or with LeaseLeases if there is no prefix and the user may read every key. */
async function findLeases({ prefix, from }, readable, signal) {
  if (!prefix && covers(readable, "\0", END)) {
    // Sort by id. The server orders leases by expiry, so each renewal would move a lease to another row or page.
    const { leases = [] } = await call("lease/leases", {}, signal);
    return { found: leases.sort((a, b) => (BigInt(a.ID) < BigInt(b.ID) ? -1 : 1)) };
  }
  const pairs = [];
  for (const keyRange of intersect(readable, from ?? prefix, prefixEnd(prefix))) {
    const limit = SCANNED_KEYS_MAX + 1 - pairs.length;
    if (limit > 0) pairs.push(...(await range(keyRange, { keys_only: true, limit }, signal)).pairs);
  }
  const leasedPairs = pairs.slice(0, SCANNED_KEYS_MAX).filter(pair => pair.lease);
  const byLease = Map.groupBy(leasedPairs, pair => pair.lease);
  const found = [...byLease].map(([ID, attached]) => ({ ID, keys: attached.map(pair => pair.key) }));
  return { found, nextKey: pairs[SCANNED_KEYS_MAX]?.key };
}

const covers = (ranges, from, to) => ranges.some(([start, end]) => start <= from && to <= end);

/** Fetch a lease's time to live. Also fetch its keys, unless they are already known or there are too many. */
async function describeLease({ ID, keys }, oversized, signal) {
  const wantsKeys = !keys && !oversized.has(ID);
  try {
    const lease = await call("lease/timetolive", { ID, keys: wantsKeys }, signal, { bytesMax: LEASE_BYTES_MAX });
    return { ...lease, keys: wantsKeys ? (lease.keys ?? []).map(key => atob(key)) : keys };
  } catch (error) {
    if (!(error instanceof TooLarge)) throw error;
    oversized.add(ID);
    return describeLease({ ID }, oversized, signal);
  }
}

/** Return a table row for each holder of the lock whose keys start with `lockPrefix`. */
async function lockRows(lockPrefix, readable, signal) {
  const keyRange = [lockPrefix, prefixEnd(lockPrefix)];
  const name = link("keys", { prefix: lockPrefix }, code(lockPrefix.slice(0, -1)));
  if (!covers(readable, ...keyRange)) return [[name, muted("you may not read all contenders"), "", "", ""]];

  const oldestFirst = { sort_target: "CREATE", sort_order: "ASCEND" };
  const { pairs, more } = await range(keyRange, { ...oldestFirst, limit: SCANNED_KEYS_MAX, keys_only: true }, signal);
  const contenders = [];
  for (const pair of pairs) {
    if (await isContender(lockPrefix, pair, signal)) contenders.push(pair);
  }
  if (contenders.length === 0) return more ? [[name, muted("too many other keys"), "", "", ""]] : [];

  // Values can be large, so read only the first contender's value, unless the lock is shared.
  const first = await readKey(contenders[0].key, {}, signal);
  if (!first) return [];
  const isShared = SHARED_KINDS.includes(first.value);
  const fromFirst = { ...oldestFirst, limit: SCANNED_KEYS_MAX, min_create_revision: first.create_revision };
  const withValues = isShared ? (await range(keyRange, fromFirst, signal)).pairs : [first];
  const { holders, isCertain } = findHolders(contenders, withValues);

  const waiting = `${isCertain ? "" : "up to "}${formatInteger(contenders.length - holders.length)}${more ? "+" : ""}`;
  // A holder's create revision is its fencing token.
  const rows = holders.slice(0, HOLDERS_SHOWN).map(({ key, create_revision, description }, index) => [
    index === 0 && name,
    code(key.slice(lockPrefix.length)),
    code(description, DESCRIPTION_BYTES_SHOWN),
    create_revision,
    index === 0 && waiting,
  ]);
  if (holders.length > HOLDERS_SHOWN) rows.push(["", muted(`${plural(holders.length, "holder")} in all`), "", "", ""]);
  return rows;
}

/**
 * Return whether a key is in the lock's queue. Normally such a key is attached to the lease whose id is in its name.
 * If the key was overwritten and lost that lease, it stays in the queue for as long as the lease exists.
 */
async function isContender(lockPrefix, { key, lease, version }, signal) {
  const id = key.slice(lockPrefix.length);
  if (lease && id === hex(lease)) return true;
  if (version === "1" || !/^[0-7]?[0-9a-f]{8,15}$/.test(id)) return false;
  return (await call("lease/timetolive", { ID: String(BigInt(`0x${id}`)) }, signal)).TTL !== "-1";
}

/** Return the contenders that hold the lock, with their descriptions, and whether all others are surely waiting. */
function findHolders(contenders, pairs) {
  const values = new Map(pairs.map(({ key, value }) => [key, value]));
  const kind = values.get(contenders[0].key);
  if (kind === undefined) return { holders: [], isCertain: false }; // released meanwhile
  if (!SHARED_KINDS.includes(kind)) return { holders: [{ ...contenders[0], description: kind }], isCertain: true };

  const details = new Map();
  for (const { key, value } of pairs) {
    const [, contender, limit] = DESCRIPTION_KEY.exec(key) ?? [];
    if (contender) details.set(contender, { description: value, limit });
  }
  const holders = [];
  let isCertain = true;
  for (const [position, contender] of contenders.entries()) {
    if (values.get(contender.key) !== kind) break;
    const { description = "", limit } = details.get(contender.key) ?? {};
    if (kind === "read" || position < Number(limit ?? 1)) holders.push({ ...contender, description });
    else if (!limit) isCertain = false;
  }
  return { holders, isCertain };
}

function leaseRow({ ID, TTL = 0, grantedTTL, keys }) {
  const meter = element("meter", { value: TTL, max: grantedTTL, "aria-hidden": "true" });
  const links = keys?.slice(0, KEYS_SHOWN).map(key =>
    element("div", {}, link("keys", { prefix: key.slice(0, key.lastIndexOf("/") + 1), key }, code(key))));
  return [
    code(hex(ID)),
    [meter, ` ${formatInteger(TTL)} of ${formatInteger(grantedTTL)} s`],
    [links ?? muted("too many to list"), keys?.length > KEYS_SHOWN && muted(`${plural(keys.length, "key")} in all`)],
  ];
}

function card(id, title, detail, headings, rows) {
  return element("section", { id, class: "card scroll" },
    element("h2", {}, `${title} `, muted(detail)), rows.length ? table(headings, rows) : note("None."));
}
