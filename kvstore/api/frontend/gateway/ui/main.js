// The web console's entry point: signs in, polls the cluster's status, and opens the page given in the URL fragment.

import { call, decodeRange, poll } from "./api.js";
import { updateCharts } from "./charts.js";
import { renderCluster } from "./cluster.js";
import { openKeys } from "./keys.js";
import { openLeases } from "./leases.js";
import { banner, byId, escapeBytes, pageFragment, render, unescapeBytes } from "./view.js";

const PAGES = ["cluster", "keys", "leases"];
/** The errors that lead to the sign-in form, and the explanation shown there. */
const LOGIN_REASONS = {
  "etcdserver: user name is empty": "",
  "etcdserver: invalid auth token": "Your session has ended. Sign in again.",
  "etcdserver: permission denied": "Your client certificate does not name a user of this cluster.",
};
const NO_LEADER = "This node has no leader, so the cluster has probably lost its quorum. Signing in with a password "
  + "needs one. Restart the stopped members, try another node, or use a client certificate.";

const sessionController = new AbortController(); // aborted on signing out
let pageController = new AbortController(); // aborted on leaving the current page
let caller; // the user and the key ranges that it may read, as reported by the node

async function refresh() {
  const limits = { timeoutMs: 5000 };
  const status = await call("maintenance/status", { with_caller: true }, sessionController.signal, limits);
  const receivedAt = performance.now();
  const { members } = await call("cluster/member/list", { with_details: true }, sessionController.signal, limits);
  byId("content").hidden = false;
  byId("cluster-page").classList.remove("stale");
  renderCluster(status, members);
  if (JSON.stringify(status.caller) !== JSON.stringify(caller)) {
    caller = status.caller;
    renderIdentity();
    openPage();
  }
  await updateCharts(status.header.revision, receivedAt);
}

function onRefreshError(error) {
  if (error.message in LOGIN_REASONS) return showLogin(LOGIN_REASONS[error.message]);
  byId("content").hidden = false;
  byId("cluster-page").classList.add("stale");
  render("health", banner("bad", "This node is not serving requests",
    `${error.message}. Anything shown below is out of date, and the other members may be fine. Retrying…`));
}

function renderIdentity() {
  const hasToken = sessionStorage.getItem("token") !== null;
  const suffix = hasToken ? "" : " (certificate)";
  const user = caller.user ? `${caller.user}${suffix}` : "authentication is off";
  render("identity", `Read-only · ${user}`);
  render("switch-user", hasToken ? "Sign out" : "Switch user");
  byId("switch-user").hidden = !caller.user;
}

function openPage() {
  pageController.abort();
  // Open no page while the browser tab is hidden. The keys page keeps a connection open to watch for changes, and
  // browsers allow only six connections to a node for all tabs together.
  if (!caller || document.hidden || sessionController.signal.aborted) return;
  pageController = new AbortController();

  const [requested, query] = location.hash.slice(1).split("?");
  const name = PAGES.includes(requested) ? requested : "cluster";
  for (const other of PAGES) {
    byId(`${other}-page`).hidden = other !== name;
    document.querySelector(`header a[href="#${other}"]`).ariaCurrent = other === name ? "page" : null;
  }

  const parameters = { prefix: "", ...Object.fromEntries(new URLSearchParams(query)) };
  for (const input of document.getElementsByName("prefix")) input.value = escapeBytes(parameters.prefix);
  const readable = (caller.readable ?? []).map(decodeRange);
  if (name === "keys") openKeys(parameters, readable, pageController.signal);
  if (name === "leases") openLeases(parameters, readable, pageController.signal);
}

/** Discard the session and its data. Signing in reloads the page, so nothing carries over to the next user. */
async function showLogin(reason) {
  sessionController.abort();
  pageController.abort();
  sessionStorage.removeItem("token");
  sessionStorage.removeItem("user");
  for (const id of ["identity", "keys", "history", "changes", "leases"]) render(id); // empties the element
  byId("content").hidden = true;
  byId("switch-user").hidden = true;
  byId("login").hidden = false;
  byId("login").elements.name.focus();
  render("login-error", reason);
  const health = await fetch("../health").then(response => response.json()).catch(() => ({}));
  if (health.reason === "RAFT NO LEADER") render("login-error", NO_LEADER);
}

byId("login").addEventListener("submit", async event => {
  event.preventDefault();
  render("login-error");
  try {
    const credentials = Object.fromEntries(new FormData(event.target));
    const { token } = await call("auth/authenticate", credentials, new AbortController().signal);
    sessionStorage.setItem("token", token);
    sessionStorage.setItem("user", credentials.name);
    location.reload();
  } catch (error) {
    render("login-error", error.message.includes("no leader") ? NO_LEADER : error.message.replace("etcdserver: ", ""));
  }
});

for (const [form, name] of [["key-search", "keys"], ["lease-search", "leases"]]) {
  byId(form).addEventListener("submit", event => {
    event.preventDefault();
    location.hash = pageFragment(name, { prefix: unescapeBytes(event.target.elements.prefix.value) });
  });
}

byId("switch-user").addEventListener("click", () => showLogin(""));
// Reopening the keys page stops or restarts its watch, according to the Pause checkbox.
byId("pause").addEventListener("change", openPage);
window.addEventListener("hashchange", openPage);
document.addEventListener("visibilitychange", openPage);
poll(1000, sessionController.signal, refresh, onRefreshError);
