// Draws the status document, and fetches it again every few seconds.
//
// Peers choose their own names, so all text is written to the page through textContent.
// Updates change the text of existing elements, so that a selection and the scroll position are kept.

import uPlot from "./uplot.js";

// ---- numbers

// These functions format numbers for display. For null, which means "not known", they return an en dash.

const UNKNOWN = "–";
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });

const count = (n) => (n === null ? UNKNOWN : n < 10000 ? whole.format(n) : compact.format(n));

const loss = (x) => (x === null ? UNKNOWN : x < 100 ? x.toFixed(3) : compact.format(x));

function bytes(n) {
  if (n === null) return UNKNOWN;
  const units = ["B", "kB", "MB", "GB", "TB", "PB"];
  let unit = 0;
  while (n >= 999.5 && unit < units.length - 1) {
    n /= 1000;
    unit += 1;
  }
  return `${unit === 0 || n >= 99.5 ? n.toFixed(0) : n.toFixed(1)} ${units[unit]}`;
}

function seconds(s) {
  if (s === null) return UNKNOWN;
  if (s < 9.95) return `${s.toFixed(1)} s`;
  if (s < 99.5) return `${s.toFixed(0)} s`;
  if (s < 5400) return `${(s / 60).toFixed(0)} min`;
  if (s < 172800) return `${(s / 3600).toFixed(1)} h`;
  return `${(s / 86400).toFixed(0)} d`;
}

// All ids begin with the same letters, so only the end is shown.
const shortId = (peer) => `…${peer.slice(-8)}`;

// ---- the chart

// The validation curve: the mean over peers as a line, and the range from smallest to largest as a band.

const HEIGHT = 280;

function colour(name) {
  return getComputedStyle(document.documentElement).getPropertyValue(name).trim();
}

// Adds a margin above and below. It also puts a single value or a flat line in the middle.
function padded(low, high) {
  const margin = Math.max(0.06 * (high - low), 0.02 * Math.abs(high), 0.01);
  return [low - margin, high + margin];
}

function options(width) {
  const axis = {
    stroke: colour("--quiet"),
    grid: { stroke: colour("--line"), width: 1 },
    ticks: { show: false },
    font: "12px system-ui, sans-serif",
  };
  const edge = { stroke: "transparent", width: 0, points: { show: false }, value: (_u, v) => loss(v ?? null) };
  return {
    width,
    height: HEIGHT,
    padding: [12, 12, 0, 0],
    cursor: { y: false, drag: { x: false, y: false } },
    scales: {
      x: { time: false, range: (u, low, high) => (u.data[0].length === 1 ? [u.data[0][0] - 0.5, u.data[0][0] + 0.5] : [low, high]) },
      y: { range: (_u, low, high) => padded(low, high) },
    },
    axes: [
      { ...axis, size: 34, incrs: [1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 2000, 5000, 10000, 100000], values: (_u, ticks) => ticks.map(String) },
      { ...axis, size: 52 },
    ],
    series: [
      { label: "round", value: (_u, v) => String(v ?? UNKNOWN) },
      { ...edge, label: "worst" },
      { ...edge, label: "best" },
      {
        label: "mean",
        stroke: colour("--accent"),
        width: 2,
        points: { show: (u) => u.data[0].length <= 40, size: 5, fill: colour("--accent") },
        value: (_u, v) => loss(v ?? null),
      },
    ],
    // While the pointer is not over the chart, the legend shows the newest round.
    hooks: { setCursor: [(u) => u.cursor.idx == null && showNewest(u)] },
    bands: [{ series: [1, 2], fill: colour("--band") }],
  };
}

function showNewest(plot) {
  plot.setLegend({ idx: plot.data[0].length - 1 });
}

class LossChart {
  constructor(element) {
    this.element = element;
    this.plot = null;
    this.data = null;
    new ResizeObserver(() => this.resize()).observe(element);
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.rebuild());
  }

  // points: [[round, mean, smallest, largest, number of peers], …], sorted by round.
  show(points) {
    this.element.hidden = points.length === 0;
    if (points.length === 0) return;
    this.data = [0, 3, 2, 1].map((column) => points.map((point) => point[column]));
    if (this.plot === null) this.rebuild();
    else this.plot.setData(this.data);
    if (this.plot.cursor.idx == null) showNewest(this.plot);
  }

  rebuild() {
    if (this.data === null) return;
    if (this.plot !== null) this.plot.destroy();
    this.plot = new uPlot(options(this.element.clientWidth), this.data, this.element);
  }

  resize() {
    const width = this.element.clientWidth;
    if (this.plot !== null && width > 0 && width !== this.plot.width) this.plot.setSize({ width, height: HEIGHT });
  }
}

// ---- the page

const REFRESH_MS = 4000;
const PATIENCE_MS = 10000;
const PARTNERS = { 0: "no averaging; a round ends", 1: "averages in pairs", all: "averages all peers" };
const DATA = { stdlib: "Python's standard library", files: "the organiser's text", local: "the volunteers' local data" };
const OUTCOMES = {
  averaged: "averaged", clipped: "averaged, clipped", refused: "refused",
  probation: "new public peer", alone: "no partner", timeout: "deadline passed", lost: "partner lost",
};

const byId = (id) => document.getElementById(id);
const chart = new LossChart(byId("chart"));
const rows = new Map();

function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

function make(tag, className, text) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  if (text !== undefined) element.textContent = text;
  return element;
}

function drawHeader(run) {
  setText(byId("run-name"), run.name);
  const parts = [
    `A language model of ${count(run.parameters)} parameters`,
    `trained on ${DATA[run.data] ?? run.data}`,
    `${PARTNERS[run.partners] ?? `averages with up to ${run.partners} peers`} every ${seconds(run.round_s)}`,
  ];
  setText(byId("run-about"), parts.join(" · "));
  setText(byId("run-id"), `run ${run.id.slice(0, 16)}…`);
  byId("run-id").title = `run ${run.id}, published by ${run.organiser}`;
}

function drawTiles(status) {
  const { run, swarm, peers } = status;
  const curve = status.val_loss;
  setText(byId("val-loss"), loss(swarm.val_loss));
  setText(byId("val-loss-note"), swarm.val_loss === null ? "not measured yet" : lossNote(swarm, curve));
  setText(byId("speed"), `${count(Math.round(swarm.tokens_per_s))} tok/s`);
  setText(byId("speed-note"), `${count(swarm.tokens)} tokens so far`);
  setText(byId("num-peers"), count(swarm.peers));
  const serving = peers.filter((peer) => peer.state === "serving").length;
  setText(byId("num-peers-note"), `${count(swarm.training)} training` + (serving ? ` · ${serving} serving` : ""));
  setText(byId("round"), whole.format(swarm.round));
  const left = swarm.round_left_s === null ? "no peer is training" : `exchange in ${seconds(swarm.round_left_s)}`;
  setText(byId("round-note"), (run.total_rounds ? `of ${whole.format(run.total_rounds)} · ` : "") + left);
  document.title = swarm.val_loss === null ? run.name : `${loss(swarm.val_loss)} · ${run.name}`;
}

function lossNote(swarm, curve) {
  const start = curve[0][1];
  const where = `round ${whole.format(swarm.val_round)}`;
  if (curve.length < 2 || start === 0) return where;
  const fall = (100 * (start - swarm.val_loss)) / start;
  return `${where} · ${Math.abs(fall).toFixed(0)} % ${fall >= 0 ? "below" : "above"} the start`;
}

function drawWarnings(warnings) {
  const box = byId("warnings");
  const list = box.querySelector("ul");
  box.hidden = warnings.length === 0;
  if (warnings.join("\n") !== [...list.children].map((item) => item.textContent).join("\n")) {
    list.replaceChildren(...warnings.map((text) => make("li", "", text)));
  }
}

// All bars have the same scale, so the slowest stage has the shortest bar.
function stageItem(stage, fastest) {
  const item = document.createElement("li");
  const bar = make("progress");
  bar.max = Math.max(fastest, 1e-9);
  bar.value = stage.microbatches_per_s;
  const peers = stage.peers ? `${count(stage.peers)} ${stage.peers === 1 ? "peer" : "peers"}` : "none";
  const held = make("span", "pill", peers);
  held.dataset.state = stage.peers ? "held" : "lost";
  item.append(make("span", "quiet", `stage ${stage.stage}`), bar, held);
  return item;
}

let drawnStages = "";

function drawStages(stages) {
  const box = byId("stages");
  box.hidden = stages.length === 0;
  const drawn = JSON.stringify(stages);
  if (box.hidden || drawn === drawnStages) return;
  drawnStages = drawn;
  const fastest = Math.max(...stages.map((stage) => stage.microbatches_per_s));
  box.querySelector("ol").replaceChildren(...stages.map((stage) => stageItem(stage, fastest)));
  setText(byId("stages-note"), "microbatches per second that the peers of a stage can process together");
}

const COLUMNS = ["Peer", "State", "Round", "Steps", "Tokens/s", "Train loss", "Val. loss", "Sent", "Received"];

function makeRow() {
  const row = document.createElement("tr");
  row.append(...COLUMNS.map((label, i) => {
    const cell = make("td", i > 1 ? "number" : "");
    cell.dataset.label = label;
    return cell;
  }));
  row.cells[0].append(make("span", "name"), make("span", "id quiet small"));
  row.cells[1].append(make("span", "pill"));
  return row;
}

function fillRow(row, peer) {
  const trains = peer.role === "trainer";
  const [name, id] = row.cells[0].children;
  setText(name, peer.name.trim() || (trains ? "unnamed" : "bootstrap"));
  setText(id, shortId(peer.peer) + (peer.stage === null ? "" : ` · stage ${peer.stage}`));
  id.title = peer.version ? `${peer.peer}, version ${peer.version}` : peer.peer;
  const pill = row.cells[1].firstElementChild;
  pill.dataset.state = peer.state;
  setText(pill, peer.state === "silent" ? `silent ${seconds(peer.age_s)}` : peer.state);
  const shown = [
    [2, trains ? whole.format(peer.round) : UNKNOWN],
    [3, trains ? count(peer.step) : UNKNOWN],
    [4, trains ? count(Math.round(peer.tokens_per_s)) : UNKNOWN],
    [5, loss(peer.train_loss)],
    [6, loss(peer.val_loss)],
    [7, bytes(peer.sent_bytes)],
    [8, bytes(peer.received_bytes)],
  ];
  for (const [i, text] of shown) setText(row.cells[i], text);
  row.classList.toggle("away", peer.state === "silent" || peer.state === "leaving");
}

function drawPeers(peers, swarm) {
  const body = byId("peers").tBodies[0];
  byId("peers").hidden = peers.length === 0;
  byId("peers-empty").hidden = swarm.round > 0 || peers.some((peer) => peer.role === "trainer");
  const total = `${bytes(swarm.sent_bytes)} sent, ${bytes(swarm.received_bytes)} received since these peers started`;
  setText(byId("peers-note"), peers.length ? total : "");
  const present = new Set(peers.map((peer) => peer.peer));
  for (const [peer, row] of rows) {
    if (!present.has(peer)) {
      row.remove();
      rows.delete(peer);
    }
  }
  peers.forEach((peer, i) => {
    if (!rows.has(peer.peer)) rows.set(peer.peer, makeRow());
    const row = rows.get(peer.peer);
    fillRow(row, peer);
    if (body.rows[i] !== row) body.insertBefore(row, body.rows[i] ?? null);
  });
}

function exchangeItem(exchange) {
  const item = document.createElement("li");
  const pair = make("span", "pair");
  pair.append(make("span", "name", exchange.name));
  if (exchange.partner !== null) pair.append(make("span", "quiet", " with "), make("span", "name", exchange.partner_name));
  const outcome = make("span", "pill", OUTCOMES[exchange.outcome] ?? exchange.outcome);
  outcome.dataset.state = exchange.outcome;
  item.append(
    make("span", "quiet when", `round ${whole.format(exchange.round)}`), pair, outcome,
    make("span", "quiet number took", exchange.partner === null ? "" : seconds(exchange.seconds)),
  );
  return item;
}

let drawnExchanges = "";

function whyNoExchange(run, swarm) {
  if (run.partners === "0") return "The peers of this run train without averaging.";
  if (swarm.training === 1) return "One peer trains alone. Exchanges begin when a second peer joins.";
  return "No exchange yet. Peers average at the end of every round.";
}

function drawExchanges({ run, swarm, exchanges }) {
  const newest = exchanges.slice(0, 12);
  const drawn = JSON.stringify(newest);
  if (drawn !== drawnExchanges) {
    byId("exchanges").replaceChildren(...newest.map(exchangeItem));
    drawnExchanges = drawn;
  }
  setText(byId("exchanges-note"), `${count(swarm.exchanges_ok)} averaged, ${count(swarm.exchanges_failed)} failed`);
  byId("exchanges-empty").hidden = newest.length !== 0;
  setText(byId("exchanges-empty"), whyNoExchange(run, swarm));
}

function draw(status) {
  drawHeader(status.run);
  drawWarnings(status.warnings);
  drawTiles(status);
  byId("chart-empty").hidden = status.val_loss.length !== 0;
  chart.show(status.val_loss);
  drawStages(status.stages);
  drawPeers(status.peers, status.swarm);
  drawExchanges(status);
}

function showLink(state, text) {
  byId("link").dataset.state = state;
  setText(byId("link"), text);
}

async function refresh() {
  const answer = fetch("api/v1/status", { signal: AbortSignal.timeout(PATIENCE_MS) });
  const status = await answer.then((response) => response.json()).catch(() => null);
  setTimeout(refresh, REFRESH_MS);
  if (status === null) return showLink("lost", "not connected, retrying");
  draw(status);
  showLink("live", "live");
}

refresh();
