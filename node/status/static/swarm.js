// A picture of the swarm: a dot for each peer, and a line for each recent exchange.
// A few peers form a ring and have names. Many fill a disc, in the pattern of a sunflower, which has even gaps for any number.

import { byId, make, setChildren, setText } from "./dom.js";
import { count, peerName, plural, speed } from "./format.js";

const MAX_RING = 12;
const MAX_NAMED = 8;
const MAX_LINES = 24;
const REPORT_S = 10;
const CHAR_WIDTH = 8;
const GOLDEN_ANGLE = Math.PI * (3 - Math.sqrt(5));
const FAILED = ["refused", "timeout", "lost"];

const STATES = { training: "training", finishing: "finishing", waiting: "waiting", joining: "joining", spare: "spare", paused: "paused", silent: "not answering" };
const LINES = { exchange: "shared what they learnt", "exchange failed": "exchange failed" };

const picture = byId("swarm");
let status = null;

function shape(tag, attributes, ...children) {
  const element = document.createElementNS(picture.namespaceURI, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

// Places in an area with the centre (x, y) and the half axes rx and ry. `size` is the largest radius of a dot.
function ring(n, { x, y, rx, ry }) {
  const size = Math.min(22, 0.13 * (rx + ry), (1.6 * Math.min(rx, ry)) / n);
  const spread = n === 1 ? 0 : n === 2 ? 0.6 : 0.62;
  return Array.from({ length: n }, (_, i) => {
    const angle = (2 * Math.PI * i) / n - (n === 2 ? Math.PI : Math.PI / 2);
    return { x: x + spread * rx * Math.cos(angle), y: y + spread * ry * Math.sin(angle), size, isHigh: Math.sin(angle) < -0.1 };
  });
}

function disc(n, { x, y, rx, ry }) {
  const size = Math.min(13, 0.6 * Math.sqrt((rx * ry) / n));
  return Array.from({ length: n }, (_, i) => {
    const distance = Math.sqrt((i + 0.5) / n);
    const angle = i * GOLDEN_ANGLE;
    return { x: x + distance * (rx - size) * Math.cos(angle), y: y + distance * (ry - size) * Math.sin(angle), size };
  });
}

function exchangeShape(from, to, outcome) {
  const bend = 0.12;
  const via = [(from.x + to.x) / 2 + bend * (to.y - from.y), (from.y + to.y) / 2 - bend * (to.x - from.x)];
  const kind = FAILED.includes(outcome) ? "exchange failed" : "exchange";
  return shape("path", { class: kind, d: `M${from.x} ${from.y}Q${via} ${to.x} ${to.y}` });
}

// The newest exchange of each pair in the last two rounds. More lines would hide the dots.
function exchangeShapes({ exchanges, run, swarm }, places) {
  const pairs = new Map();
  for (const { peer, partner, round, outcome, age_s: ageS } of exchanges) {
    const [a, b] = [peer, partner].sort();
    const isOld = round < swarm.round - 2 || ageS > 3 * run.round_s + REPORT_S; // the rounds stop while no peer trains
    if (isOld || !places.has(a) || !places.has(b) || pairs.has(a + b)) continue;
    pairs.set(a + b, exchangeShape(places.get(a), places.get(b), outcome));
  }
  return [...pairs.values()].slice(0, MAX_LINES);
}

// The area of a dot grows with the peer's speed.
function dotShape(peer, { x, y, size }, fastest) {
  const r = size * (0.5 + 0.5 * Math.sqrt(peer.tokens_per_s / fastest));
  const about = `${peerName(peer)}: ${peer.state}, ${speed(peer.tokens_per_s)} ${status.run.unit}/s. ${peer.why}`;
  return shape("circle", { class: "dot", "data-state": peer.state, cx: x, cy: y, r }, shape("title", {}, about));
}

function nameShape(peer, { x, y, size, isHigh }, width) {
  const maxChars = Math.floor(Math.min(2 * x, 2 * (width - x), width / 3) / CHAR_WIDTH);
  const chars = [...peerName(peer)];
  const name = chars.length > maxChars ? `${chars.slice(0, maxChars - 1).join("")}…` : chars.join("");
  return shape("text", { x, y: isHigh ? y - size - 6 : y + size + 16 }, name);
}

// Explains only what is in the picture.
function drawLegend() {
  const dots = Object.entries(STATES).filter(([state]) => picture.querySelector(`.dot[data-state="${state}"]`));
  const lines = Object.entries(LINES).filter(([kind]) => picture.querySelector(`[class="${kind}"]`));
  const keys = [...dots.map(([state, text]) => ["dot", text, state]), ...lines];
  setChildren(byId("swarm-legend"), keys, ([kind, text, state]) => {
    const key = make("i", `key ${kind}`);
    if (state) key.dataset.state = state;
    return make("span", "", key, text);
  });
}

function describe(numListed, numLines) {
  const { swarm } = status;
  const total = swarm.peers + swarm.paused;
  const note = total > numListed ? `${count(numListed)} of ${plural(total, "computer")}` : "larger dots are faster";
  setText(byId("swarm-note"), numListed ? note : "");
  picture.setAttribute("aria-label", `${plural(total, "computer")} and ${plural(numLines, "recent exchange")}.`);
}

export function drawSwarm(newStatus) {
  status = newStatus;
  const width = picture.clientWidth;
  // Sorted by id, so that a peer keeps its place when speeds change.
  const peers = status.peers.filter((peer) => peer.role === "trainer" && !["leaving", "revoked"].includes(peer.state))
    .sort((a, b) => (a.peer < b.peer ? -1 : 1));
  const isCrowded = peers.length > MAX_RING;
  const height = peers.length <= 2 ? 150 : isCrowded ? 320 : 250;
  const area = { x: width / 2, y: height / 2, rx: Math.min(width / 2, 250), ry: height / 2 - 6 };
  const spots = (isCrowded ? disc : ring)(peers.length, area);
  const places = new Map(peers.map((peer, i) => [peer.peer, spots[i]]));
  const fastest = Math.max(0.1, ...peers.map((peer) => peer.tokens_per_s));
  const dots = peers.map((peer) => dotShape(peer, places.get(peer.peer), fastest));
  const lines = exchangeShapes(status, places);
  const named = peers.length <= MAX_NAMED ? peers : [];
  picture.setAttribute("height", height);
  picture.classList.toggle("crowded", isCrowded);
  picture.replaceChildren(
    ...(isCrowded ? [...dots, ...lines] : [...lines, ...dots]),
    ...named.map((peer) => nameShape(peer, places.get(peer.peer), width)),
  );
  if (picture.childElementCount === 0) picture.append(shape("text", { x: width / 2, y: height / 2, class: "note" }, "No computer is online."));
  describe(peers.length, lines.length);
  drawLegend();
}

addEventListener("resize", () => status && drawSwarm(status));
