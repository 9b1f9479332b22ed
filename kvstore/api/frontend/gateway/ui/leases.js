// Shows one page of locks and elections, and one page of leases.
//
// As in etcd, each contender for the lock or election NAME owns the key NAME/<its lease id in hexadecimal>. The
// contender whose key was created first is the holder. A lock has several holders if they are readers of a read-write
// lock, or permits of a semaphore. Each reader or permit stores its description in a second key, as
// kvcommon/lock_keys.py explains.
//
// `readable` lists the [start, end) key ranges that the user may read, and `END` sorts after every key.

import { END, TooLarge, call, intersect, listLocks, poll, prefixEnd, range, readKey } from "./api.js";
import {
  badge, code, element, errorNote, formatInteger, hex, link, meter, muted, note, plural, render, table,
} from "./view.js";

const PAGE_ROWS = 50;
const KEYS_SHOWN = 3;
const CONTENDERS_SHOWN = 100; // on a page, divided among its locks. Each contender costs two requests.
const DESCRIPTION_BYTES_SHOWN = 256;
const SHARED_KINDS = ["read", "permit"]; // the value of a reader's key, and the value of a permit's key
const DESCRIPTION_KEY = /^(.*\/[0-9a-f]{8,16})\/(?:reader|one-of-([0-9]+))\/[0-9a-f]+$/s;
const SCANNED_KEYS_MAX = 2000;
const LEASE_BYTES_MAX = 256 << 10; // limits the response that lists one lease's keys
const REFRESH_MS = 3000;

/**
 * Show the page until `signal` aborts. `view` holds the URL's parameters: `prefix` selects locks and leases by their
 * keys, `lock` is the first lock to show, `from` is the key at which the scan for leases starts, and `offset` is the
 * number of leases to skip.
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

  const { lockPrefixes, next: nextLock } = await listLocks(view.prefix, view.lock ?? "", signal);
  const locks = [];
  for (const lockPrefix of lockPrefixes) {
    locks.push(...await lockRows(lockPrefix, Math.ceil(CONTENDERS_SHOWN / lockPrefixes.length), readable, signal));
  }

  const next = offset + PAGE_ROWS < found.length
    ? { ...view, offset: offset + PAGE_ROWS }
    : nextKey && { ...view, from: nextKey, offset: 0 };
  const isLaterPage = Boolean(offset || view.from);
  const scope = readableOnly(readable, view.prefix);
  const empty = `None${scope}.`;
  render("leases",
    card("locks", "Locks and elections", "",
      ["Name", "Place", "Description", "Lease", "Time left", "Fencing token"], locks, empty),
    element("p", { class: "row" },
      view.lock && link("leases", { ...view, lock: "" }, "First locks"),
      nextLock && link("leases", { ...view, lock: nextLock }, "More locks")),
    card("lease-list", "Leases", `${formatInteger(found.length)}${scope}${nextKey ? " so far; more keys remain" : ""}`,
      ["ID", "Time left", "Keys"], live.map(leaseRow), empty),
    element("p", { class: "row" },
      isLaterPage && link("leases", { ...view, from: "", offset: 0 }, "First page"),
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

/** Return the words that qualify a count or an empty list if the user may not read every key with `prefix`. */
export const readableOnly = (readable, prefix) =>
  (covers(readable, prefix || "\0", prefixEnd(prefix)) ? "" : " that you may read");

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

/** Return a table row for each of the first `shown` contenders of the lock whose keys start with `lockPrefix`. */
async function lockRows(lockPrefix, shown, readable, signal) {
  const keyRange = [lockPrefix, prefixEnd(lockPrefix)];
  const name = link("keys", { prefix: lockPrefix }, code(lockPrefix.slice(0, -1)));
  if (!covers(readable, ...keyRange)) return [remarkRow(name, muted("you may not read all contenders"))];

  const oldestFirst = { sort_target: "CREATE", sort_order: "ASCEND" };
  const { pairs, more } = await range(keyRange, { ...oldestFirst, limit: SCANNED_KEYS_MAX, keys_only: true }, signal);
  const contenders = [];
  for (const pair of pairs) {
    if (await isContender(lockPrefix, pair, signal)) contenders.push(pair);
  }
  if (contenders.length === 0) return more ? [remarkRow(name, muted("too many other keys"))] : [];

  // Values can be large, so read only the first contender's value, unless the lock is shared.
  const first = await readKey(contenders[0].key, {}, signal);
  if (!first) return [];
  const isShared = SHARED_KINDS.includes(first.value);
  const fromFirst = { ...oldestFirst, limit: SCANNED_KEYS_MAX, min_create_revision: first.create_revision };
  const queue = describeQueue(contenders, isShared ? (await range(keyRange, fromFirst, signal)).pairs : [first]);

  const rows = [];
  for (const { key, create_revision, place } of queue.slice(0, shown)) {
    const id = key.slice(lockPrefix.length);
    const descriptionKey = pairs.find(pair => DESCRIPTION_KEY.exec(pair.key)?.[1] === key)?.key;
    const value = (await readKey(descriptionKey ?? key, {}, signal))?.value ?? "";
    rows.push([
      rows.length === 0 && name,
      badge(place === "holder" ? "accent" : "neutral", place),
      code(SHARED_KINDS.includes(value) ? "" : value, DESCRIPTION_BYTES_SHOWN),
      code(id),
      timeLeft(await readLease(id, signal)),
      place === "holder" && create_revision,
    ]);
  }
  if (queue.length > shown || more) {
    const total = `${more ? "at least " : ""}${plural(queue.length, "contender")} in all`;
    rows.push(remarkRow("", shown < CONTENDERS_SHOWN ? link("leases", { prefix: lockPrefix }, total) : muted(total)));
  }
  return rows;
}

const remarkRow = (name, remark) => [name, "", remark, "", "", ""];

/** Fetch the time to live of a lease whose id is given in hexadecimal, as in a contender's key. */
function readLease(id, signal) {
  const ID = id.replace(/[0-9a-f]+/, digits => BigInt(`0x${digits}`)); // keeps a minus sign
  return call("lease/timetolive", { ID }, signal);
}

/**
 * Return whether a key is in the lock's queue. Normally such a key is attached to the lease whose id is in its name.
 * If the key was overwritten and lost that lease, it stays in the queue for as long as the lease exists.
 */
async function isContender(lockPrefix, { key, lease, version }, signal) {
  const id = key.slice(lockPrefix.length);
  if (lease && id === hex(lease)) return true;
  if (version === "1" || !/^[0-7]?[0-9a-f]{8,15}$/.test(id)) return false;
  return (await readLease(id, signal)).TTL !== "-1";
}

/**
 * Return each contender with its `place` in the queue.
 * `pairs` has the first contender's value and, if the lock is shared, all later keys of the lock.
 */
function describeQueue(contenders, pairs) {
  const values = new Map(pairs.map(({ key, value }) => [key, value]));
  const kind = values.get(contenders[0].key);
  if (kind === undefined) return []; // released meanwhile

  const limits = new Map();
  for (const { key } of pairs) {
    const [, contender, limit] = DESCRIPTION_KEY.exec(key) ?? [];
    if (contender) limits.set(contender, limit);
  }
  let isShared = SHARED_KINDS.includes(kind); // whether all contenders so far can share the lock
  let waiters = 0;
  return contenders.map((contender, position) => {
    const limit = limits.get(contender.key);
    isShared &&= values.get(contender.key) === kind;
    let place;
    if (position === 0 || (isShared && (kind === "read" || position < Number(limit)))) place = "holder";
    else if (isShared && !limit) place = "holder or waiter"; // a permit without a description does not give its limit
    else place = `waiter ${++waiters}`;
    return { ...contender, place };
  });
}

function timeLeft({ TTL = 0, grantedTTL }) {
  if (TTL === "-1") return muted("ended");
  return [meter(TTL, grantedTTL), ` ${formatInteger(TTL)} of ${formatInteger(grantedTTL)} s`];
}

function leaseRow(lease) {
  const { ID, keys } = lease;
  const links = keys?.slice(0, KEYS_SHOWN).map(key =>
    element("div", {}, link("keys", { prefix: key.slice(0, key.lastIndexOf("/") + 1), key }, code(key))));
  return [
    code(hex(ID)),
    timeLeft(lease),
    [links ?? muted("too many to list"), keys?.length > KEYS_SHOWN && muted(`${plural(keys.length, "key")} in all`)],
  ];
}

function card(id, title, detail, headings, rows, empty) {
  return element("section", { id, class: "card scroll" },
    element("h2", {}, `${title} `, muted(detail)), rows.length ? table(headings, rows) : note(empty));
}
