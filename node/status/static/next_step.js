// The state of the run, and what this viewer can do next. node/status/next_step.py chooses the words.

import { byId, setSentence } from "./dom.js";

export function drawNextStep({ next_step: parts, phase, viewer }) {
  setSentence(byId("next-step"), parts);
  byId("next-step").dataset.phase = phase;
  if (viewer === "visitor") return;
  byId("join-link").hidden = true;
  byId("join").hidden = byId("join-open").hidden; // members see only a public command, which they can pass on
}
