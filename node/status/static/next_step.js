// The state of the run, and what this viewer can do next. node/status/next_step.py chooses the words.

import { byId, setSentence } from "./dom.js";

// Whether the rounds are over, and the peers have left or are about to.
export const isOver = ({ phase }) => phase === "finished" || phase === "unapproved";

// Whether the next step still holds after the node has stopped.
export const isLastStep = (view) => isOver(view) || Boolean(view.node?.why_excluded);

// isLive: whether the node has just answered.
export function drawNextStep(view, isLive) {
  const { next_step: parts, phase, viewer } = view;
  byId("next-step").hidden = !isLive && !isLastStep(view);
  setSentence(byId("next-step"), parts);
  byId("next-step").dataset.phase = view.node?.why_excluded ? "excluded" : phase;
  if (viewer === "visitor") return;
  byId("join-link").hidden = true;
  // Members see only a public command, which they can pass on.
  byId("join").hidden = byId("join-open").hidden || Boolean(view.node?.why_excluded);
}
