// The controls. Every change makes a new link fragment, for which page.py returns all that is drawn.

import { animateSending, colored, html, nodeColumn, sequenceDiagram } from "./draw.js";
import { startPage } from "./python.js";

const $ = (selector) => document.querySelector(selector);
const $$ = (selector) => [...document.querySelectorAll(selector)];

let page, catalog, view;
let playTimer = null;

function showError(text) {
  $("#error").textContent = text;
  $("#error").hidden = !text;
}

const fragmentOf = (state) => Object.entries(state).map(([name, value]) => `${name}=${value}`).join("&");

/** Show the run that a link names. Return whether it is valid. */
function open(fragment) {
  const answer = JSON.parse(page.view(fragment));
  if (answer.error) {
    if (!view) open("");
    showError(`This run cannot be shown: ${answer.error}. Press Reset to start again.`);
    return false;
  }
  showError("");
  view = answer;
  draw();
  history.replaceState(null, "", `#${fragmentOf(view.state)}`);
  return true;
}

const change = (fields) => open(fragmentOf({ ...view.state, ...fields }));

/** Make a move. The moves that were still to come are kept only if it is the first of them. */
function make(move) {
  const { moves, at } = view.state;
  const isMade = change({ moves: moves[at] === move ? moves : [...moves.slice(0, at), move], at: at + 1 });
  if (isMade) animateSending(view.turns);
  return isMade;
}

function step() {
  if (view.next) return make(view.next);
  narrate("Nothing more happens by itself. Propose a value at the leader, or change which nodes can be reached.");
  return false;
}

/** Step until the planned moves end or, if there are none, until the cluster is at rest. */
function play() {
  const end = view.state.at < view.state.moves.length ? view.state.moves.length : Infinity;
  const advance = () => {
    if (!step() || !view.next || view.state.at === end) return pause();
    playTimer = setTimeout(advance, 24 * view.turns.at(-1).text.length); // longer sentences stay longer
  };
  $("#play").textContent = "Pause";
  advance();
}

function pause() {
  clearTimeout(playTimer);
  playTimer = null;
  $("#play").textContent = "Play";
}

// Drawing

function narrate(sentence, principle) {
  $("#sentence").replaceChildren(...colored(sentence));
  $("#principle").replaceChildren();
  if (!principle) return;
  const [title, section, statement] = catalog.principles[principle];
  const isOff = view.state.off.includes(principle);
  $("#principle").append(
    html("b", { class: isOff ? "off" : "" }, isOff ? `Switched off: ${title}.` : `${title}.`),
    ` ${statement} `,
    html("cite", {}, `Paxos Made Simple, §${section}`));
}

function drawLesson({ state }) {
  const { title, text, hint } = catalog.lessons[state.lesson];
  const isChallenge = state.lesson in catalog.solutions, isScenario = catalog.scenarios.includes(state.lesson);
  $("#title").textContent = isChallenge ? `Challenge: ${title}` : title;
  if (isChallenge && !state.off.includes(state.lesson)) {
    $("#intro").textContent = `“${catalog.principles[state.lesson][0]}” is on again. See where it stops your moves.`;
  } else {
    const goal = isChallenge ? html("strong", {}, " Make two nodes decide different values in one slot.") : "";
    $("#intro").replaceChildren(...colored(text), goal);
  }
  $("#hint").textContent = hint;
  $("#help").hidden = !isChallenge;
  for (const link of $$("[data-lesson]")) link.setAttribute("aria-current", link.dataset.lesson === state.lesson);
  for (const input of $$("#rules input")) input.checked = !state.off.includes(input.value);
  $("#scenarios").value = isScenario ? state.lesson : "";
  $("#settings").hidden = isScenario;
  $("#size").value = state.nodes;
  $("#disks").value = state.disks;
}

function drawPlayer({ state, turns, nodes, disagreement, next }) {
  const turn = turns.at(-1);
  Object.assign($("#position"), { max: state.moves.length, value: state.at });
  $("#count").textContent = `${state.at} / ${state.moves.length}`;
  $("#undo").setAttribute("aria-disabled", !turn);
  if (turn) narrate(turn.isSkipped ? `This move is now impossible. ${turn.text}` : turn.text, turn.principle);
  else if (state.moves.length) narrate("Press Play or Step to watch. You can take over at any point.");
  else narrate("Nothing happens until you say so. Press Campaign on a node, then deliver its messages. Or press Play.");

  const hasDecided = nodes.some((node) => node.log[0]?.state === "decided");
  const broken = state.off.join() === state.lesson ? "Solved: you broke Paxos! " : "Agreement is broken. ";
  const safe = hasDecided ? "No two nodes have decided differently." : "Nothing is decided yet.";
  const advice = next ? "" : " Your move: propose a value at a leader, or change the faults.";
  const verdict = [html("b", {}, disagreement ? broken : "Agreement holds. "), ...colored(disagreement || safe + advice)];
  const line = html("span", {}, verdict);
  if (line.textContent !== $("#verdict p").textContent) $("#verdict p").replaceChildren(line); // announce only news
  $("#verdict").classList.toggle("broken", Boolean(disagreement));
  $("#every-rule").hidden = !disagreement;
}

function drawNodes({ state, turns, nodes }) {
  const focused = document.activeElement, column = focused.closest(".node");
  const planned = state.moves[state.at];
  $("#nodes").dataset.size = nodes.length;
  $("#nodes").replaceChildren(...nodes.map((n) => nodeColumn(n, { isActive: n.id === turns.at(-1)?.node, planned })));
  // The focused button has been replaced. Keep a keyboard user's place.
  if (column) ($(`[data-move="${focused.dataset.move}"]`) ?? $(`#${column.id}`))?.focus({ preventScroll: true });
}

function draw() {
  drawLesson(view);
  drawPlayer(view);
  drawNodes(view);
  $("#lanes").replaceChildren(...view.nodes.map(({ id }) => html("span", {}, `Node ${id}`)));
  $("#history").replaceChildren(sequenceDiagram(view));
  for (const list of $$("#history, .log, .disk")) list.scrollTop = list.scrollHeight;
}

// Input

function showHint(isShown) {
  $("#hint").hidden = !isShown;
  $("#show-hint").setAttribute("aria-expanded", isShown);
}

async function copyLink() {
  try {
    await navigator.clipboard.writeText(location.href);
    narrate("Copied a link that reproduces this run.");
  } catch {
    narrate("Copy the link from the address bar. It reproduces this run.");
  }
}

function reset() {
  history.pushState(null, ""); // so that the browser's Back button recovers the run
  const { lesson, nodes, disks } = view.state;
  open(fragmentOf(lesson === "free" ? { lesson, nodes, disks } : { lesson, nodes }));
}

function switchRule({ value, checked }) {
  const off = $$("#rules input:not(:checked)").map((input) => input.value);
  // Replying early makes no difference while the disks sync at once.
  change(value === "sync" && !checked ? { off, disks: "manual" } : { off });
}

function showSolution() {
  const { lesson } = view.state;
  if (open(fragmentOf({ lesson, moves: catalog.solutions[lesson], at: 0 }))) play();
}

function replayWithEveryRule() {
  $("#play").focus();
  if (change({ off: [], moves: JSON.parse(page.moves_with_every_rule()), at: 0 })) play();
}

function listen() {
  // Whatever the learner does ends playing.
  const on = (selector, type, handle) => $(selector).addEventListener(type, ({ target }) => {
    pause();
    handle(target);
  });
  $("#play").addEventListener("click", () => (playTimer === null ? play() : pause()));
  on("#step", "click", step);
  on("#undo", "click", () => change({ at: Math.max(0, view.state.at - 1) }));
  on("#position", "input", ({ value }) => change({ at: value }));
  on("#history", "click", ({ dataset }) => dataset.at && change({ at: dataset.at }));
  on("#reset", "click", reset);
  on("#share", "click", copyLink);
  on("#show-hint", "click", () => showHint($("#hint").hidden));
  on("#show-me", "click", showSolution);
  on("#every-rule", "click", replayWithEveryRule);
  on("#rules", "change", switchRule);
  // These start a new run, as a new entry in the browser's history, so that Back returns to the old one.
  const startAgain = (fields) => (location.hash = fragmentOf({ ...view.state, ...fields, moves: [] }));
  on("#size", "change", ({ value }) => startAgain({ nodes: value }));
  on("#disks", "change", ({ value }) => startAgain({ disks: value }));
  on("#scenarios", "change", ({ value }) => (location.hash = `lesson=${value || "free"}`));
  on("#nodes", "click", (button) => {
    if (button.getAttribute("aria-disabled") === "true") narrate(button.title);
    else if (button.dataset.move) make(button.dataset.move);
  });
  addEventListener("hashchange", () => {
    pause();
    showHint(false);
    open(location.hash.slice(1));
  });
  addEventListener("keydown", (event) => {
    if (event.altKey || event.ctrlKey || event.metaKey || event.target.matches("select")) return;
    const button = { arrowleft: "#undo", arrowright: "#step", p: "#play" }[event.key.toLowerCase()];
    if (button) {
      event.preventDefault();
      $(button).click();
    } else if (/^\d$/.test(event.key)) {
      ($(`#node-${event.key} .deliver`) ?? $(`#node-${event.key} [aria-disabled=false]`))?.focus();
    }
  });
}

function listLessons() {
  for (const name of catalog.scenarios) $("#scenarios").append(new Option(catalog.lessons[name].title, name));
  for (const rule of Object.keys(catalog.solutions)) {
    const [title, , statement] = catalog.principles[rule];
    $("#challenges").append(html("a", { href: `#lesson=${rule}`, "data-lesson": rule }, catalog.lessons[rule].title));
    const input = html("input", { type: "checkbox", role: "switch", value: rule });
    $("#rules").append(html("label", { title: statement }, input, html("span", {}, title)));
  }
}

addEventListener("error", ({ message }) => showError(`The playground has failed. Reload to try again. ${message}`));
try {
  page = await startPage((text, fraction) => {
    $("#stage").textContent = text;
    if (fraction === undefined) $("progress").removeAttribute("value");
    else $("progress").value = fraction;
  });
  catalog = JSON.parse(page.catalog());
  listLessons();
  listen();
  $("main").hidden = $("nav").hidden = false;
  open(location.hash.slice(1));
} catch (error) {
  showError(`The playground could not start: ${error.message}. Reload to try again.`);
}
$("#loading").hidden = true;
