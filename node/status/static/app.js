// Fetches the status document every few seconds, and lets the other modules draw their parts of it.

import { drawChart } from "./chart.js";
import { drawContributors } from "./contributors.js";
import { byId, setPill, setText } from "./dom.js";
import { duration } from "./format.js";
import { drawGlance } from "./glance.js";
import { drawInvitations } from "./invitations.js";
import { drawJoin } from "./join.js";
import { drawLogs } from "./logs.js";
import { drawNextStep, isLastStep } from "./next_step.js";
import { drawOwnNode, onOwnNodeChange } from "./own_node.js";
import { drawPeers } from "./peers.js";
import { drawPipeline } from "./pipeline.js";
import { drawSamples } from "./samples.js";
import { drawSites } from "./sites.js";
import { drawSwarm } from "./swarm.js";
import { drawWording } from "./wording.js";

const REFRESH_MS = 3000;
const HIDDEN_MS = 250;
const PATIENCE_MS = 10000;
const REMEDIES = {
  organiser: "Repeat its command to start it again. The peers can train on without it.",
  volunteer: "Repeat your join command to continue. Your credit stays.",
  visitor: "The run may go on without it.",
};
const PARTS = [drawWording, drawGlance, drawSites, drawChart, drawSamples, drawPipeline, drawSwarm, drawContributors, drawJoin, drawPeers, drawInvitations, drawLogs];

let last = null; // the newest answers, and the time at which they came
let farewell = null;

export function draw(status) {
  byId("main").hidden = false;
  for (const drawPart of PARTS) drawPart(status);
}

function show(status, view, isLive) {
  document.body.classList.toggle("stale", !isLive);
  draw(status);
  drawOwnNode(view, status, isLive);
  drawNextStep(view, isLive);
}

// The same document, as it looks some seconds later if no new one has come.
function aged(status, seconds) {
  const older = (key, value) => (/(^|_)age_s$|^generated_at_s$/.test(key) && value !== null ? value + seconds : value);
  return { ...JSON.parse(JSON.stringify(status), older), is_stale: true };
}

function showLast() {
  const hasFinished = last?.view.phase === "finished";
  const text = hasFinished ? "finished" : last?.hasStopped ? "stopped" : "not connected, retrying";
  setPill(byId("connection"), hasFinished || last?.hasStopped ? text : "lost", text);
  if (last === null) return;
  const seconds = Math.max(Date.now() - last.atMs, 0) / 1000;
  const cause = last.hasStopped ? "This node has stopped." : "This node does not answer.";
  const remedy = isLastStep(last.view) ? "" : REMEDIES[last.view.viewer];
  setText(byId("stale"), `${cause} The page shows what it reported ${duration(seconds)} ago. ${remedy}`);
  show(aged(last.status, seconds), last.view, false);
}

// A node on this machine sends its last state when it exits, also to a hidden tab.
function awaitFarewell() {
  farewell = new WebSocket(new URL("api/v1/farewell", location.href.replace(/^http/, "ws")));
  farewell.addEventListener("message", ({ data }) => {
    last = { ...JSON.parse(data), atMs: Date.now(), hasStopped: true };
    showLast();
  });
  farewell.addEventListener("close", () => (farewell = null));
}

async function get(path) {
  const response = await fetch(path, { signal: AbortSignal.timeout(PATIENCE_MS) });
  return response.json();
}

async function update() {
  const before = last;
  const answers = await Promise.all([get("api/v1/status"), get("api/v1/view")]).catch(() => null);
  if (last !== before && last.hasStopped) return; // the farewell has overtaken these answers
  if (answers === null) return showLast();
  const [status, view] = answers;
  last = { status, view, atMs: Date.now(), hasStopped: false };
  if (view.viewer !== "visitor" && farewell === null) awaitFarewell();
  show(status, view, true);
  setPill(byId("connection"), "live");
}

async function refresh() {
  if (document.hidden) return setTimeout(refresh, HIDDEN_MS); // a forgotten tab should cost no traffic
  if (last !== null && Date.now() - last.atMs > PATIENCE_MS) showLast(); // until the answers come
  await update().finally(() => setTimeout(refresh, REFRESH_MS));
}

onOwnNodeChange(update);
refresh();
