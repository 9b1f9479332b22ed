// Turns the view that page.py returns into elements. A button names its move in `data-move`; main.js handles clicks.

const VALUE = /\b((?:red|blue|green|amber|violet)\d*)\b/;
const ACTIONS = {
  campaign: ["Campaign", "Try to become leader now"],
  propose: ["Propose", "Ask for votes for a new value"],
  sync: ["Sync disk", "Finish the oldest pending write"],
  timeout: ["Timer", "Let this node's next timer fire"],
  crash: ["Crash", "Stop the node; only its disk survives"],
  restart: ["Restart", "Start the node from its disk"],
  cut: ["Cut off", "Lose all messages to and from this node"],
  reconnect: ["Reconnect", "Let messages through again"],
  deliver: ["Deliver", "Let this message arrive"],
  drop: ["Drop", "Lose this message"],
  repeat: ["Repeat", "Let it arrive, and keep a copy in flight"],
  members: ["Members"],
};

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.flat().filter(Boolean));
  return element;
}

export const html = (tag, attributes, ...children) => fill(document.createElement(tag), attributes, children);
const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
const colorOf = (value) => (VALUE.test(value) ? value.replace(/\d/g, "") : "plain");

/** Return the parts of a text, with each value in its color. */
export const colored = (text) =>
  text.split(VALUE).map((part, index) => (index % 2 ? html("b", { class: `value ${colorOf(part)}` }, part) : part));

function moveButton({ move, obstacle }, planned) {
  const [verb, , value] = move.split(".");
  const [label, help] = ACTIONS[verb];
  const classes = `${verb} ${move === planned ? "planned" : ""}`;
  const attributes = { class: classes, "data-move": move, title: obstacle ?? help, "aria-disabled": Boolean(obstacle) };
  return html("button", attributes, verb === "propose" ? `${label} ${value}` : label);
}

function message({ name, text, sentIn }, planned) {
  const [sender, , kind] = name.split(".");
  const group = { role: "group", "aria-label": `${kind} from ${sender}` };
  return html("div", { class: `message ${kind}`, "data-sent-in": sentIn, ...group },
    html("p", {}, html("strong", {}, kind), " ", html("small", {}, `from ${sender}`)),
    html("p", { class: "says" }, colored(text)),
    html("div", { class: "row" }, ["deliver", "drop", "repeat"].map((v) => moveButton({ move: `${v}.${name}` }, planned))));
}

function slot({ value, state }, index) {
  return html("div", { class: `slot ${colorOf(value)} ${state === "decided" ? "decided" : ""}` },
    html("span", {}, html("small", {}, `slot ${index}: `), html("b", {}, value)), " ", html("small", {}, state));
}

function record({ text, isSynced }) {
  return html("span", { class: isSynced ? "record" : "record pending" }, colored(text), !isSynced && " (not synced)");
}

function fact(name, parts, otherwise) {
  const content = parts.length ? parts : html("span", { class: "none" }, otherwise);
  return [html("dt", {}, name), html("dd", { class: name.toLowerCase() }, content)];
}

/** Return a node's card and the messages on their way to it. `planned` is the move that a script makes next. */
export function nodeColumn(node, { isActive, planned }) {
  const classes = `card panel ${isActive ? "active" : ""} ${node.isCutOff ? "cut-off" : ""}`;
  const buttons = node.actions.map((action) => moveButton(action, planned));
  // What matters most goes on top: the newest messages, other than heartbeats.
  const inbox = node.inbox.toReversed().sort((a, b) => a.name.includes("Heartbeat") - b.name.includes("Heartbeat"));
  return html("section", { id: `node-${node.id}`, class: "node", "aria-label": `Node ${node.id}`, tabindex: -1 },
    html("div", { class: classes, "data-role": node.role },
      html("div", { class: "row" },
        html("h2", {}, `Node ${node.id}`),
        node.isCutOff && html("span", { class: "badge offline" }, "cut off"),
        html("span", { class: "badge role" }, node.role)),
      html("dl", {},
        fact("Promised", node.promised ? [html("b", {}, `ballot ${node.promised}`)] : [], "nothing"),
        fact("Log", node.log.map(slot), "empty"),
        fact("Disk", node.disk.map(record), "empty")),
      html("div", { class: "row actions" }, buttons.slice(0, -3)),
      html("div", { class: "row actions" }, buttons.slice(-3))),
    html("div", { class: "inbox" },
      html("h3", {}, `↑ In flight to node ${node.id}`),
      inbox.length ? inbox.map((each) => message(each, planned)) : html("p", { class: "none" }, "no messages")));
}

/** Return a sequence diagram with one row for each turn. A row's `data-at` is the position just after it. */
export function sequenceDiagram({ nodes, turns }) {
  const width = 280, rowHeight = 28, height = Math.max(turns.length + 0.5, 4) * rowHeight;
  const x = (node) => ((node - 0.5) * width) / nodes.length;
  const y = (index) => (index + 0.7) * rowHeight;
  const arrows = turns.map(({ move, node, sentIn, isLost }, index) => {
    if (sentIn === null) return null;
    const [, sender, , kind] = move.split(".");
    const from = x(sender), side = Math.sign(x(node) - from), end = x(node) - side * (isLost ? 22 : 3);
    const head = isLost ? "m-4 -4l8 8m0 -8l-8 8" : `m${-6 * side} -4l${6 * side} 4l${-6 * side} 4`;
    return svg("g", { class: `arrow ${kind}` },
      svg("path", { d: `M${from} ${y(index)}H${end}${head}` }),
      svg("text", { x: (from + x(node)) / 2, y: y(index) - 6 }, kind));
  });
  const marks = turns.map(({ move, node, sentIn, decided, isSkipped }, index) => {
    if (sentIn !== null && !decided.length) return null;
    const [verb, , value] = move.split(".");
    const shown = decided.at(-1) ?? (verb === "propose" && !isSkipped ? value : "");
    const action = isSkipped ? "skipped" : `${ACTIONS[verb][0].toLowerCase()} ${nodes.length > 3 ? "" : shown}`.trim();
    const text = decided.length ? "✓" : action, half = 6 + 3.1 * text.length;
    const middle = Math.min(Math.max(x(node), half + 1), width - half - 1);
    return svg("g", { class: `mark ${colorOf(shown)} ${decided.length ? "decided" : ""}` },
      svg("rect", { x: middle - half, y: y(index) - 10, width: 2 * half, height: 18, rx: 9 }),
      svg("text", { x: middle, y: y(index) + 3 }, text));
  });
  const rows = turns.map(({ text }, index) =>
    svg("rect", { "data-at": index + 1, y: index * rowHeight + 2, width, height: rowHeight, rx: 6 }, svg("title", {}, text)));
  const lifelines = nodes.map(({ id }) => svg("path", { class: "lifeline", d: `M${x(id)} 0V${height}` }));
  return svg("svg", { viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": "Sequence diagram of the run" },
    lifelines, arrows, marks, svg("g", { class: "rows" }, rows));
}

/** Let the messages that the last turn sent travel from their sender's card. */
export function animateSending(turns) {
  if (matchMedia("(prefers-reduced-motion: reduce)").matches) return;
  const from = document.querySelector(".card.active").getBoundingClientRect();
  for (const element of document.querySelectorAll(`[data-sent-in="${turns.length - 1}"]`)) {
    const to = element.getBoundingClientRect();
    const transform = `translate(${from.x - to.x}px, ${from.y + from.height / 3 - to.y}px) scale(0.4)`;
    element.animate([{ transform, opacity: 0.2 }, {}], { duration: 450, easing: "ease-out" });
  }
}
