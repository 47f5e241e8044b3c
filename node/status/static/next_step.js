// The state of the run, and what this viewer can do next. node/status/next_step.py chooses the words.

import { byId, setSentence } from "./dom.js";

// Whether the rounds are over, and the peers have left or are about to.
export const isOver = ({ phase }) => phase === "finished" || phase === "unapproved";

// isLive: whether the node has just answered. Otherwise only the last steps of a run still hold.
export function drawNextStep(view, isLive) {
  const { next_step: parts, phase, viewer } = view;
  byId("next-step").hidden = !isLive && !isOver(view);
  setSentence(byId("next-step"), parts);
  byId("next-step").dataset.phase = phase;
  if (viewer === "visitor") return;
  byId("join-link").hidden = true;
  byId("join").hidden = byId("join-open").hidden; // members see only a public command, which they can pass on
}
