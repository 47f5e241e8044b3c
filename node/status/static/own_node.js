// "Your node": what this peer has added, its limits, and the buttons to pause it. The server decides who may see it.

import { byId, setPill, setSentence, setText, setTexts } from "./dom.js";
import { UNKNOWN, bytes, count, percent, speed } from "./format.js";
import { isOver } from "./next_step.js";
import { standingLabel } from "./standing.js";

let node = null;
let onChange = () => {};
// An error of a button is shown until `isSolved` holds for an answer of the node.
let isSolved = () => true;

function stateLabel(view, status, isRunning) {
  if (node.why_excluded) return status.peers.some(({ peer, state }) => peer === node.peer && state === "revoked") ? "revoked" : "stopped";
  if (isRunning) return node.state;
  if (isOver(view)) return "finished";
  return node.state === "leaving" ? "stopped" : "not answering";
}

// isLive: whether the node has just answered.
export function drawOwnNode(view, status, isLive) {
  node = view.node;
  byId("own").hidden = node === null;
  if (node === null) return;
  if (isLive && isSolved(node)) setText(byId("own-problem"), "");
  const isRunning = isLive && node.state !== "leaving" && !node.why_excluded;
  const total = Math.max(status.swarm.claimed_tokens, node.tokens);
  const fraction = node.tokens ? ` (${percent(node.tokens / total)})` : "";
  setPill(byId("own-state"), stateLabel(view, status, isRunning));
  setPill(byId("own-standing"), node.standing, standingLabel(node.standing, node.state));
  byId("own-standing").hidden = byId("own-standing-text").hidden = node.standing === "trusted" || !isRunning;
  setSentence(byId("own-standing-text"), node.standing_text);
  byId("own-buttons").hidden = !isRunning || view.phase === "finished";
  byId("own-break").hidden = node.can_resume;
  setTexts({
    "own-name": node.name,
    "own-toggle": node.can_resume ? "Resume" : "Pause",
    "own-tokens": `${count(node.tokens)} ${status.run.unit}${fraction}`,
    "own-speed": !isRunning ? UNKNOWN : `${speed(node.tokens_per_s)} ${status.run.unit}/s`,
    "own-exchanges": count(node.exchanges_ok),
    "own-traffic": bytes(node.month_bytes),
    "own-time": node.time_use,
    "own-limits": node.limits.join("; ") || "none",
  });
  setSentence(byId("own-change-limits"), node.change_limits);
  const pausing = node.state === "paused" ? "Paused: " : "It will pause after its current exchange: ";
  const words = (text) => ({ kind: "words", text });
  setSentence(byId("own-why"), isRunning && node.why_paused.length ? [words(pausing), ...node.why_paused, words(".")] : []);
}

// `update` fetches and draws the page again.
export function onOwnNodeChange(update) {
  onChange = update;
}

async function ask(action) {
  const couldResume = node.can_resume;
  // With the page's own policy, no-referrer, some browsers send "Origin: null".
  const request = fetch(`api/v1/node/${action}`, { method: "POST", referrerPolicy: "same-origin" });
  const response = await request.catch(() => null);
  const problem = response?.ok ? "" : `That did not work: ${(await response?.text()) ?? "the node does not answer"}.`;
  isSolved = (answer) => response === null || answer.can_resume !== couldResume;
  setText(byId("own-problem"), problem);
  await onChange();
  byId("own-toggle").focus();
}

byId("own-toggle").addEventListener("click", () => ask(node.can_resume ? "resume" : "pause"));
byId("own-break").addEventListener("click", () => ask("pause?hours=2"));
