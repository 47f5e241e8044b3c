// The training loss and the held-out loss, over time or tokens, with marks for joins, departures, rollbacks and amendments.

import { byId, make, offerChoice, setChildren, setTexts } from "./dom.js";
import { age, count, loss, markText, whole } from "./format.js";
import uPlot from "./vendor/uplot.js";

const MINUTE = 60;
const HOUR = 3600;
const DAY = 86400;
const TIME_STEPS = [
  1, 2, 5, 10, 30, ...[1, 2, 5, 10, 30].map((n) => n * MINUTE), ...[1, 2, 6, 12].map((n) => n * HOUR),
  ...[1, 2, 7, 14, 30, 100, 1000, 10000].map((n) => n * DAY),
];
const MAX_DOTS = 40;
const MARK_PX = 5;
const MARKS_LEGEND = { joined: "▲ joined", left: "▼ left", revoked: "▼ revoked", rollback: "┆ rollback" };

const element = byId("chart");
let axis = "time";
let status = null;
let plot = null;
let marks = [];

const colour = (name) => getComputedStyle(element).getPropertyValue(name).trim();

// The points with their place `x` on the axis. A rollback can lower the tokens, and a clock can be set back. Then the points
// that lie ahead of a later one are left out.
function placed(points) {
  const kept = [];
  for (const point of points) {
    const x = axis === "time" ? point.at_s : point.tokens;
    while (kept.length && kept.at(-1).x > x) kept.pop();
    kept.push({ ...point, x });
  }
  const start = axis === "time" ? kept[0].x : 0;
  return kept.map((point) => ({ ...point, x: point.x - start }));
}

// Each held-out loss is drawn once, at the round that it belongs to, although it may be reported many rounds later.
// Its value is the last one, which includes the most peers.
export function heldOut(points) {
  const values = points.map(() => null);
  let place = 0;
  points.forEach(({ heldout_round: round, heldout_loss: loss }, i) => {
    if (i > 0 && round !== points[i - 1].heldout_round) {
      const earliest = place + 1;
      place = i;
      while (round !== null && place > earliest && points[place - 1].round >= round) place--;
    }
    values[place] = loss;
  });
  return values;
}

function timeTicks(_plot, ticks, _axis, _space, step) {
  const [unit, name] = [[DAY, "d"], [HOUR, "h"], [MINUTE, "min"], [1, "s"]].find(([size]) => step >= size) ?? [1, "s"];
  return ticks.map((tick) => (tick ? `${tick / unit} ${name}` : "start"));
}

function drawMarks({ ctx, bbox }) {
  const size = MARK_PX * devicePixelRatio;
  const bottom = bbox.top + bbox.height;
  ctx.save();
  ctx.fillStyle = colour("--quiet");
  ctx.strokeStyle = colour("--bad");
  ctx.lineWidth = 1.5 * devicePixelRatio;
  ctx.setLineDash([size, size]);
  for (const mark of marks) {
    const x = plot.valToPos(plot.data[0][mark.index], "x", true);
    const [base, tip] = mark.kind === "joined" ? [bottom, bottom - 1.6 * size] : [bottom - 3.6 * size, bottom - 2 * size];
    if (mark.kind === "rollback") ctx.stroke(new Path2D(`M${x} ${bbox.top}V${bottom}`));
    else if (mark.kind === "amended") {
      ctx.fillRect(x - devicePixelRatio / 2, bbox.top, devicePixelRatio, bbox.height);
      ctx.fill(new Path2D(`M${x} ${bbox.top - size}l${size} ${size}l${-size} ${size}l${-size} ${-size}Z`));
    } else ctx.fill(new Path2D(`M${x - size} ${base}H${x + size}L${x} ${tip}Z`));
  }
  ctx.restore();
}

// The legend shows the values under the pointer, or else the newest ones.
function drawLegend() {
  const index = plot?.cursor.idx ?? null;
  const valueAt = (series) => plot.data[series].slice(0, index + 1).findLast((value) => value !== null) ?? null;
  const near = index === null ? [] : marks.filter((mark) => Math.abs(mark.index - index) <= plot.data[0].length / 100);
  const kinds = Object.keys(MARKS_LEGEND).filter((kind) => marks.some((mark) => mark.kind === kind));
  setTexts({
    "train-loss": loss(index === null ? status.swarm.train_loss : valueAt(1)),
    "heldout-loss": loss(index === null ? status.swarm.heldout_loss : valueAt(2)),
    "heldout-age": index === null ? age(status.swarm.heldout_loss, status.swarm.heldout_age_s) : "",
    "chart-marks": near.length
      ? markText(near.at(-1)) + (near.length > 1 ? `, and ${near.length - 1} more` : "")
      : kinds.map((kind) => MARKS_LEGEND[kind]).join("\u2003"),
  });
}

// Leaves room for the marks below the curve. It also puts a flat line in the middle.
function lossRange(_plot, low, high) {
  const margin = Math.max(0.05 * (high - low), 0.01 * Math.abs(high)) || 0.01;
  return [low - 2.5 * margin, high + margin];
}

function options() {
  const common = { stroke: colour("--quiet"), ticks: { show: false }, font: `12px ${getComputedStyle(element).fontFamily}` };
  const ticks = axis === "time" ? { incrs: TIME_STEPS, values: timeTicks } : { values: (_plot, all) => all.map(count) };
  const lossAxis = status.run.is_custom ? { size: 68, values: (_plot, all) => all.map(loss) } : { size: 42 };
  const hasFewDots = ({ data }) => data[2].filter((value) => value !== null).length <= MAX_DOTS;
  return {
    width: element.clientWidth,
    height: element.clientHeight,
    padding: [12, 20, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false, y: false }, points: { show: false } },
    scales: { x: { time: false, range: (_plot, _low, high) => [0, Math.max(high, 1)] }, y: { range: lossRange } },
    axes: [
      { ...common, ...ticks, size: 30, space: 70, grid: { show: false } },
      { ...common, ...lossAxis, space: 45, grid: { stroke: colour("--line"), width: 1 } },
    ],
    series: [
      {},
      { stroke: colour("--accent"), fill: colour("--band"), fillTo: ({ scales }) => scales.y.min, width: 2, spanGaps: true, points: { show: false } },
      { stroke: colour("--second"), width: 2, spanGaps: true, points: { show: hasFewDots, size: 7, fill: colour("--second") } },
    ],
    hooks: { draw: [drawMarks], setCursor: [drawLegend] },
  };
}

// An amendment is marked where the curve last reached its round, because a rollback repeats rounds.
function amendmentMarks(points) {
  return status.amendments
    .map((change) => ({ kind: "amended", name: change.text, index: points.findLastIndex((p) => p.round < change.from_round) + 1 }))
    .filter((mark) => mark.index < points.length);
}

function listAmendments() {
  byId("amendments").hidden = !status.amendments.length;
  setChildren(byId("amendments"), status.amendments.toReversed(), (change) =>
    make("li", "", make("span", "quiet", `◆ From round ${whole(change.from_round)}: `), change.text));
}

export function drawChart(newStatus) {
  status = newStatus;
  const { curve, swarm } = status;
  listAmendments();
  element.hidden = byId("chart-legend").hidden = byId("chart-tools").hidden = curve.points.length < 2;
  byId("chart-empty").hidden = !element.hidden;
  if (element.hidden) return;
  const points = placed(curve.points);
  marks = curve.marks.map((mark) => ({ ...mark, index: Math.max(0, points.findLastIndex((p) => p.at_s <= mark.at_s + 1)) }));
  marks.push(...amendmentMarks(points));
  const data = [points.map((point) => point.x), points.map((point) => point.train_loss), heldOut(points)];
  if (plot === null) plot = new uPlot(options(), data, element);
  else plot.setData(data);
  const other = { "training-set": "a fixed sample of it", "public-text": "public text" }[status.run.evaluation_set] ?? "unseen data";
  const now = `${loss(swarm.train_loss)} on training data, and ${loss(swarm.heldout_loss)} on ${other}`;
  element.setAttribute("aria-label", `The loss over ${axis === "time" ? axis : status.run.unit}. It is now ${now}.`);
  drawLegend();
}

function rebuild() {
  plot?.destroy();
  plot = null;
  if (status !== null) drawChart(status);
}

offerChoice(byId("axes"), (choice) => {
  axis = choice;
  rebuild();
});
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", rebuild);
new ResizeObserver(() => element.hidden || plot?.setSize({ width: element.clientWidth, height: element.clientHeight }))
  .observe(element);
