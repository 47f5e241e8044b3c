// The training loss and the held-out loss, over time or tokens, with marks for joins, departures, rollbacks and amendments.
// What a rollback has discarded is grey.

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
let points = [];
let marks = [];

const colour = (name) => getComputedStyle(element).getPropertyValue(name).trim();

// The points with their place `x` on the axis. A revocation can lower the tokens, and a clock can be set back. Then the points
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

// The values of one line. uPlot connects its values across `undefined`, and leaves a gap at `null`. No line crosses a rollback.
function line(points, field, isDiscarded, rollbacks) {
  const values = points.map((point) => (point.is_discarded === isDiscarded ? (point[field] ?? undefined) : undefined));
  let previous = null;
  for (const [i, point] of points.entries()) {
    if (!isDiscarded || !Number.isFinite(point[field])) continue;
    // A discarded line begins at the last kept value.
    if (point.is_discarded && previous !== null) values[previous] = points[previous][field];
    previous = i;
  }
  for (const { at_s: atS } of rollbacks) {
    const before = values.findLastIndex((value, i) => value !== undefined && points[i].at_s < atS);
    const after = values.findIndex((value, i) => value !== undefined && points[i].at_s >= atS);
    if (before >= 0 && after >= 0) values.fill(null, before + 1, after);
  }
  return values;
}

// Adds a point without values just before each rollback, where its mark is drawn.
function withGaps(points, rollbacks) {
  const gaps = rollbacks.map(({ at_s: atS }) => {
    const { round, tokens } = points.findLast((point) => point.at_s < atS) ?? points[0];
    return { at_s: atS, round, tokens, is_discarded: true, is_gap: true };
  });
  return gaps.reduce((all, gap) => all.toSpliced(all.findLastIndex((point) => point.at_s < gap.at_s) + 1, 0, gap), points);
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
  const isDiscarded = index !== null && points[index].is_discarded;
  const valueAt = (field) => points.slice(0, index + 1).findLast((p) => p.is_discarded === isDiscarded && Number.isFinite(p[field]))?.[field] ?? null;
  const heldOut = index === null ? status.swarm.heldout_loss : valueAt("heldout_loss");
  const near = index === null ? [] : marks.filter((mark) => Math.abs(mark.index - index) <= plot.data[0].length / 100);
  const kinds = Object.keys(MARKS_LEGEND).filter((kind) => marks.some((mark) => mark.kind === kind));
  setTexts({
    "train-loss": loss(index === null ? status.swarm.train_loss : valueAt("train_loss")),
    "heldout-loss": heldOut === null && index === null ? "not measured yet" : loss(heldOut),
    "heldout-age": index === null ? age(status.swarm.heldout_loss, status.swarm.heldout_age_s) : isDiscarded ? "discarded" : "",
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
  const hasFewDots = ({ data }, series) => data[series].filter(Number.isFinite).length <= MAX_DOTS;
  const dots = (name) => ({ show: hasFewDots, size: 7, fill: colour(name) });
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
      { stroke: colour("--discarded"), width: 1, points: { show: false } },
      { stroke: colour("--discarded"), width: 2, points: dots("--discarded") },
      { stroke: colour("--accent"), fill: colour("--band"), fillTo: ({ scales }) => scales.y.min, width: 2, points: { show: false } },
      { stroke: colour("--second"), width: 2, points: dots("--second") },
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
  const rollbacks = curve.marks.filter((mark) => mark.kind === "rollback");
  points = placed(withGaps(curve.points, rollbacks));
  const isBefore = (point, mark) => (mark.kind === "rollback" ? point.is_gap && point.at_s <= mark.at_s : point.at_s <= mark.at_s + 1);
  marks = curve.marks.map((mark) => ({ ...mark, index: Math.max(0, points.findLastIndex((point) => isBefore(point, mark))) }));
  marks.push(...amendmentMarks(points));
  const lines = (isDiscarded) => ["train_loss", "heldout_loss"].map((field) => line(points, field, isDiscarded, rollbacks));
  const data = [points.map((point) => point.x), ...lines(true), ...lines(false)];
  byId("discarded-key").hidden = !curve.points.some((point) => point.is_discarded);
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
