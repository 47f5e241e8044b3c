// A model in stages, from left to right: a row for each computer with its layers, and a row for each recent path.
// All rows have the same columns: the embedding, the stages, and the head. A computer has a colour and a letter.

import { byId, make, setChildren, setText } from "./dom.js";
import { UNKNOWN, numbered, plural, ranges } from "./format.js";

const NUM_COLOURS = 6;
const MIN_LABEL_WIDTH = 22;
const EMBEDDING = -1;

let status = null;

// Puts an element into the columns of the stages `first` to `last`. The head follows the last stage.
function placed(element, first, last = first) {
  element.style.gridColumn = `${first + 2} / ${last + 3}`;
  return element;
}

const colour = (machine) => `colour-${machine % NUM_COLOURS}`;
const letter = (i) => (i < 26 ? "" : letter(Math.floor(i / 26) - 1)) + String.fromCharCode(65 + (i % 26));
const badge = (machine) => make("span", `badge ${colour(machine)}`, make("span", "", letter(machine)));
const layers = ([first, last]) => [status.stages[first].first_layer, status.stages[last].last_layer];
const gibibytes = (n) => (n / 2 ** 30).toFixed(n < 2 ** 30 ? 2 : 1);

// The track is a picture. `description` says the same for screen readers, and as a tooltip.
function lane(label, cells, description, ...more) {
  const track = make("div", "track", ...cells);
  track.setAttribute("role", "img");
  track.title = description;
  return make("li", "lane", label, track, ...more);
}

function block(kind, [first, last], long, short) {
  const texts = [make("span", "long", long), make("span", "short", short)];
  return placed(make("span", `block ${kind}`, ...texts), first, last);
}

function blocks(stages, kind) {
  const head = status.stages.length;
  const ends = [block(`end ${kind}`, [EMBEDDING, EMBEDDING], "embedding", "emb."), block(`end ${kind}`, [head, head], "head", "head")];
  const middle = ranges(stages).map((range) => {
    const text = numbered("layer", [layers(range)]);
    return block(kind, range, text, text.split(" ")[1]);
  });
  return stages.includes(0) ? [...ends, ...middle] : middle;
}

function layersText(stages) {
  if (stages.length === 0) return "no layers";
  return numbered("layer", ranges(stages).map(layers)) + (stages.includes(0) ? ", embedding and head" : "");
}

function meter(label, text, fraction, isBottleneck = false) {
  const fill = make("i");
  fill.style.width = `${100 * Math.min(fraction || 0, 1)}%`;
  return make("div", isBottleneck ? "meter bottleneck" : "meter", make("span", "quiet", label), make("span", "", text), make("span", "gauge", fill));
}

function machineLane({ machine, longestS, bottleneck, isWaiting }, i) {
  const { name, stages, loading, used_bytes: used, room_bytes: room } = machine;
  const parts = [["stage", stages], ["loading stage", loading]].filter(([, list]) => list.length);
  const about = parts.map(([noun, list]) => numbered(noun, ranges(list))).join(", ") || (isWaiting ? "waiting" : "spare");
  const time = (label, s) => meter(label, s ? `${s.toFixed(s < 0.1 ? 3 : 2)} s` : UNKNOWN, s / longestS, label === bottleneck);
  return lane(
    make("div", "who", badge(i), make("div", "", make("span", "name", name), " ", make("span", "quiet small", about))),
    [...blocks(stages, colour(i)), ...blocks(loading, `loading ${colour(i)}`)],
    `Holds ${layersText(stages)}`,
    make("div", "meters",
      meter("memory", room ? `${gibibytes(used)} of ${gibibytes(room)} GiB` : UNKNOWN, used / room),
      time("compute", machine.compute_s),
      time("uplink", machine.uplink_s)));
}

function missingLane(stages) {
  const label = make("div", "", make("span", "name", "No computer"), " ", make("span", "quiet small", numbered("stage", ranges(stages))));
  return lane(make("div", "who missing", make("span", "badge", "!"), label), blocks(stages, "missing"), `Missing: ${layersText(stages)}`);
}

function pathLane({ path, names }, i) {
  const origin = path[0].machine;
  const stops = [{ stage: EMBEDDING, machine: origin }, ...path, { stage: status.stages.length, machine: origin }];
  const cells = stops.map(({ stage, machine }, at) => {
    const [left, right] = [-1, 1].map((side) => (stops[at + side]?.machine === machine ? "local" : "sent"));
    return placed(make("span", `stop ${colour(machine)}`, make("i", left), badge(machine), make("i", right)), stage);
  });
  const skipped = ranges(status.stages.map(({ stage }) => stage).filter((stage) => !path.some((stop) => stop.stage === stage)));
  const about = skipped.length ? `skipped ${numbered("stage", skipped)}` : "all stages";
  return lane(
    make("span", "quiet small", `Micro-batch ${i + 1}`),
    [...skipped.map((range) => placed(make("b", "skip"), ...range)), ...cells],
    path.map(({ stage, machine }) => `stage ${stage} on ${names[machine]}`).join(", "),
    make("span", "about quiet small", about));
}

function drawScale() {
  const { stages } = status;
  const scale = byId("pipeline-scale");
  const step = Math.ceil((MIN_LABEL_WIDTH * (stages.length + 2)) / scale.clientWidth);
  const labelled = stages.map(({ stage }) => stage).filter((stage) => stage % step === 0);
  setChildren(scale, labelled, (stage) => placed(make("span", "", `${stage}`), stage));
}

export function drawPipeline(newStatus) {
  status = newStatus;
  const { pipeline, stages, swarm } = status;
  byId("pipeline").hidden = pipeline === null || (pipeline.machines.length === 0 && swarm.run_left_s === 0);
  if (byId("pipeline").hidden) return;
  const { machines, paths, bottleneck, why_waiting: whyWaiting } = pipeline;
  const missing = stages.filter(({ stage, peers }) => !peers && !machines.some((machine) => machine.loading.includes(stage)));
  const longestS = Math.max(...machines.flatMap((machine) => [machine.compute_s, machine.uplink_s]));
  const names = machines.map((machine) => machine.name);
  const isWaiting = whyWaiting !== "";
  const run = status.run.id; // another run has other columns, so all rows must be drawn again
  const rows = machines.map((machine, i) => ({ run, machine, longestS, isWaiting, bottleneck: bottleneck?.machine === i && bottleneck.resource }));
  byId("pipeline").style.setProperty("--stages", stages.length);
  setText(byId("pipeline-note"), `${plural(stages.at(-1).last_layer + 1, "layer")} in ${stages.length} stages`);
  setText(byId("pipeline-verdict"), whyWaiting || (bottleneck?.text ?? "The bottleneck is shown while all stages train."));
  byId("pipeline-verdict").className = isWaiting ? "notice" : "";
  setChildren(byId("machines"), rows, machineLane);
  setChildren(byId("missing-stages"), isWaiting && missing.length ? [missing.map(({ stage }) => stage)] : [], missingLane);
  setChildren(byId("paths"), paths.map((path) => ({ run, path, names })), pathLane);
  byId("paths-box").hidden = paths.length === 0;
  drawScale();
}

addEventListener("resize", () => status && drawPipeline(status));
