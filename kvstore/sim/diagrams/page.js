// Lets the reader step through the sequence diagram of a simulation, and shows each node's Paxos state at that step.
// `changes` lists updates to the nodes' states in order (StateChange in acceptors.py), and each step says how many of them
// have happened. Step 0 is the state before the first event.

const byId = id => document.getElementById(id);
const { nodes, steps, changes } = JSON.parse(byId("recording").textContent);
const UNSYNCED = "unsynced"; // shown as the ballot of a decided value that is not yet in the log on disk
const slider = byId("step");

function element(tag, className, ...children) {
  const node = Object.assign(document.createElement(tag), { className });
  node.append(...children);
  return node;
}

function stateAt(node, step) {
  const state = { role: "not started", promised: "nothing", applied_end: 0, log: new Map() };
  for (const change of changes.slice(0, steps[step].changes)) {
    if (change.node !== Number(node)) continue;
    // A node gets a new acceptor id when its disk is replaced, and then starts with an empty log.
    if ("acceptor" in change && change.acceptor !== state.acceptor) state.log.clear();
    // An installed snapshot replaces the log entries below `snapshot_end`.
    if (change.snapshot_end) state.log = new Map([...state.log].filter(([slot]) => slot >= change.snapshot_end));
    if (change.entry) state.log.set(change.entry[0], change.entry); // an entry is [slot, ballot, value]
    if (change.decided) {
      const [slot, value] = change.decided;
      if (!state.log.has(slot)) state.log.set(slot, [slot, UNSYNCED, value]);
    }
    if (change.role === "down") state.log = new Map([...state.log].filter(([, [, ballot]]) => ballot !== UNSYNCED));
    Object.assign(state, change);
  }
  return state;
}

/** Return the table cells of each slot from the first to the last in the log, including gaps. ✓ marks applied slots. */
function logRows({ log, applied_end }) {
  const rows = [];
  for (let slot = Math.min(...log.keys()), last = Math.max(...log.keys()); slot <= last; slot++) {
    const [, ballot = "–", value = "(empty)"] = log.get(slot) ?? [];
    rows.push([`${slot}${slot < applied_end ? " ✓" : ""}`, ballot, value]);
  }
  return rows;
}

function describeAcceptor(node, step) {
  const state = stateAt(node, step), before = stateAt(node, Math.max(0, step - 1));
  const oldRows = new Set(logRows(before).map(String));
  const rows = logRows(state).map(cells =>
    element("tr", oldRows.has(String(cells)) ? "" : "changed", ...cells.map(text => element("td", "", text))));
  const headings = element("tr", "", ...["Slot", "Ballot", "Value"].map(text => element("th", "", text)));
  return element("section", state.role,
    element("h2", "", `Node ${node}${state.role === "follower" ? "" : ` · ${state.role}`}${state.is_paused ? ", paused" : ""}`),
    element("div", state.promised === before.promised ? "" : "changed", "Promised ", element("b", "", state.promised)),
    element("div", "log", rows.length ? element("table", "", headings, ...rows) : "The log is empty."));
}

function show(requested) {
  slider.value = requested; // the slider keeps it within range
  const step = slider.valueAsNumber, { y, text } = steps[step];
  byId("event").textContent = `Step ${step} of ${slider.max}\n${text}`;
  byId("acceptors").replaceChildren(...nodes.map(node => describeAcceptor(node, step)));
  for (const log of document.querySelectorAll(".log")) {
    log.scrollTop = log.querySelector(".changed")?.offsetTop ?? log.scrollHeight;
  }
  for (const group of document.querySelectorAll("[data-step]")) {
    group.classList.toggle("current", Number(group.dataset.step) === step);
    group.classList.toggle("future", step > 0 && Number(group.dataset.step) > step);
  }
  byId("cursor").setAttribute("transform", `translate(0 ${y})`);
  const main = document.querySelector("main");
  // Center the current step if it is out of view or near the top or bottom edge. The margins are in pixels.
  if (y < main.scrollTop + 100 || y > main.scrollTop + main.clientHeight - 60) {
    main.scrollTop = y - main.clientHeight / 2;
  }
  // ".backing" is the background rectangle of a label.
  document.querySelector(".current .backing")?.scrollIntoView({ block: "nearest", inline: "nearest" });
}

byId("previous").addEventListener("click", () => show(slider.valueAsNumber - 1));
byId("next").addEventListener("click", () => show(slider.valueAsNumber + 1));
slider.addEventListener("input", () => show(slider.value));
document.addEventListener("keydown", event => {
  const step = slider.valueAsNumber;
  const target = { ArrowLeft: step - 1, ArrowRight: step + 1, Home: 0, End: slider.max }[event.key];
  if (target === undefined || event.altKey || event.metaKey) return;
  event.preventDefault();
  show(target);
});
document.addEventListener("click", event => {
  const group = event.target.closest("[data-step]");
  if (group) show(group.dataset.step);
});
for (const box of document.querySelectorAll(".legend input")) {
  box.addEventListener("change", () => {
    for (const group of document.querySelectorAll(`.${box.value}`)) group.classList.toggle("hidden", !box.checked);
  });
}
slider.max = steps.length - 1;
show(0);
