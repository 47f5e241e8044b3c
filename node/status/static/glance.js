// The heading and the four tiles: does the model learn, who trains it, how fast, and for how long. Notices follow them.

import { byId, make, sentence, setChildren, setTexts } from "./dom.js";
import { UNKNOWN, count, duration, inWords, loss, percent, speed, whole } from "./format.js";

const DATA = { stdlib: "Python's standard library", files: "text that the organiser chose", local: "their own private text" };
const ENDING = { averaging: "Finishing", approving: "Finishing", unapproved: "Trained", approved: "Finished" };
const VERDICTS = {
  too_early: ["Too early", "to tell"],
  unmeasured: ["Not known", "not measured yet since the rollback"],
  diverged: ["No", "the run has diverged"],
};

// The words for the node's verdict. A custom loss may be negative, so a change in percent would mean nothing.
function learning({ run, learning: { verdict, first_loss: first, best_loss: best, loss: now } }) {
  if (verdict in VERDICTS) return VERDICTS[verdict];
  if (verdict === "unknown") return ["Unknown", run.is_custom ? "no loss is reported" : "no loss on local data is reported"];
  const inPercent = !run.is_custom && best > 0;
  if (verdict === "setback") {
    return ["Setback", inPercent ? `error ${percent(now / best - 1)} above its best` : `loss ${loss(now)}, at best ${loss(best)}`];
  }
  if (verdict === "not_yet") return ["Not yet", `${run.is_custom ? "loss" : "error"} no lower than at the start`];
  return ["Yes", inPercent ? `error down ${percent(1 - now / first)} since the start` : `loss down from ${loss(first)} to ${loss(now)}`];
}

function epochsDone({ run, swarm }) {
  if (swarm.epochs === null) return [];
  const planned = run.epochs === null ? "" : ` of ${Number(run.epochs.toPrecision(3))}`;
  return [`${swarm.epochs.toFixed(2)}${planned} epochs`];
}

function timeLeft(status) {
  const { run, swarm } = status;
  if (swarm.attendance) return ["Not started", `${count(swarm.attendance.num_ready)} of ${count(swarm.attendance.min_peers)} peers ready`];
  const hasTrained = swarm.claimed_tokens || status.curve.points.some((point) => point.tokens); // a revocation removes claims
  if (!hasTrained && !swarm.training && !swarm.ending) {
    if (swarm.peers) return ["Not started", "the first computer is loading"];
    return ["Not started", swarm.paused ? "all computers are paused" : "waiting for a computer"];
  }
  if (swarm.ending) return [ENDING[swarm.ending.phase], swarm.ending.text];
  const round = `round ${whole(swarm.round)}${run.total_rounds ? ` of ${whole(run.total_rounds)}` : ""}`;
  const note = [...epochsDone(status), round].join(", ");
  if (status.is_stale) return ["Not known", note];
  if (swarm.awaited_sites.length) return ["On hold", `waiting for ${swarm.awaited_sites.join(", ")}`];
  if (swarm.done_fraction === null) return ["Open end", note];
  if (swarm.run_left_s === null) return [swarm.training && !swarm.tokens_per_s ? "Not known" : "On hold", note];
  if (swarm.run_left_s === 0) return ["Trained", note];
  return [duration(swarm.run_left_s), swarm.training ? note : `${note}, on hold`];
}

function drawBottlenecks(bottlenecks) {
  const box = byId("bottlenecks");
  setChildren(box, bottlenecks, ({ kind, parts }) =>
    make("p", kind === "none" ? "quiet small" : "notice", make("strong", "", "Bottleneck: "), ...sentence(parts)));
  box.hidden = bottlenecks.length === 0;
}

function drawNotices(notices) {
  setChildren(byId("notices"), notices, ({ parts }) => make("p", "notice", ...sentence(parts)));
  byId("notices").hidden = notices.length === 0;
}

function others({ peers, training, paused, ending }, listed) {
  if (ending) return peers ? "finishing the run" : "none right now";
  const [waiting, spare, finishing] = ["waiting", "spare", "finishing"].map((state) => listed.filter((peer) => peer.state === state).length);
  const joining = peers - training - waiting - spare - finishing;
  const parts = [[waiting, "waiting"], [joining, "joining"], [finishing, "finishing"], [spare, "spare"], [paused, "paused"]].filter(([n]) => n > 0);
  return parts.map(([n, state]) => `${count(n)} ${state}`).join(", ") || (training ? "run by volunteers" : "none right now");
}

function about(run) {
  const size = `It has ${inWords(run.parameters)} parameters`;
  if (run.is_custom) return `Volunteers train the organiser's own model together. ${size}.`;
  const data = run.has_dpo ? "pairs of a chosen and a rejected answer (DPO)" : (DATA[run.data] ?? run.data);
  return `Volunteers train one language model together. ${size} and learns from ${data}.`;
}

export function drawGlance(status) {
  const { run, swarm } = status;
  const [verdict, evidence] = learning(status);
  const finalLoss = swarm.has_diverged ? null : (swarm.ending?.loss ?? null);
  const testedOn = swarm.ending?.is_private_loss ? "on the organiser's test text" : `on the ${run.evaluation_set.replace(/-set$/, "")} set`;
  const [left, rounds] = timeLeft(status);
  setTexts({
    "run-name": run.name,
    "run-about": about(run),
    "run-id": `Run ${run.id.slice(0, 16)}…`,
    "learning-title": finalLoss !== null ? "Final loss" : swarm.ending ? "Did it learn?" : "Is it learning?",
    learning: finalLoss === null ? verdict : loss(finalLoss),
    "learning-note": finalLoss === null ? evidence : verdict === "Yes" ? `${testedOn}; ${evidence}` : testedOn,
    "num-peers": status.is_stale ? UNKNOWN : count(swarm.ending ? swarm.peers : swarm.training),
    "num-peers-note": status.is_stale ? "not known now" : others(swarm, status.peers),
    tokens: count(swarm.tokens),
    speed: swarm.ending ? "training is over" : status.is_stale ? "at the last report" : `${speed(swarm.tokens_per_s)} more each second`,
    accuracy: percent(swarm.heldout_accuracy ?? 0),
    left,
    "left-note": rounds,
  });
  byId("learning").dataset.verdict = finalLoss === null ? verdict : "";
  byId("run-id").title = `run ${run.id}, published by ${run.organiser}`;
  byId("accuracy-key").hidden = swarm.heldout_accuracy === null;
  byId("progress").hidden = swarm.done_fraction === null;
  byId("progress").value = swarm.done_fraction ?? 0;
  drawBottlenecks(status.bottlenecks);
  drawNotices(status.notices);
  document.title = swarm.heldout_loss === null ? run.name : `${loss(swarm.heldout_loss)} · ${run.name}`;
}
