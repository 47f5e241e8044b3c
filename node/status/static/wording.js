// The fixed texts that differ between a language model and a custom one, which has its own unit and loss.

import { byId, setTexts } from "./dom.js";

const LANGUAGE_MODEL = {
  "tokens-title": "Text read",
  "chart-title": "How wrong its guesses are",
  "chart-about": "The model guesses each next token, a piece of a word. The lower its error (loss), the better.",
  "chart-empty": "The curve begins a few seconds after the first computer starts to train.",
  "train-label": "On training text",
  "heldout-label": "On unseen text",
  "join-how": "Then run this command. A GPU helps, but is not required. You can pause or stop at any time.",
  "join-memory-label": "Free memory",
};
const CUSTOM = {
  "tokens-title": "Trained on",
  "chart-title": "Loss",
  "chart-about": "The organiser's training script defines the loss. The lower, the better.",
  "chart-empty": "The curve begins when a training script reports a loss.",
  "train-label": "On training data",
  "heldout-label": "On held-out data",
  "join-how": "Get the training script and the source of llm-node from the organiser. Install llm-node from that folder with pip, and run the script with this invitation link. You can stop at any time.",
  "join-memory-label": "Free memory, besides the script's",
};
const DPO = {
  "chart-title": "How well it tells the answers apart",
  "chart-about": "The model learns to prefer the chosen answer of each pair. Its DPO loss begins at 0.693. The lower, the better.",
  "train-label": "On training pairs",
  "heldout-label": "On unseen pairs",
};
// A run that memorizes its data holds nothing out.
const MEMORIZING = {
  "heldout-label": "On a fixed sample of it",
  "peers-heldout": "Training-set loss",
};
const PUBLIC_TEXT = {
  "heldout-label": "On public text (may rise)",
  "peers-heldout": "Public-text loss",
};

export function drawWording({ run }) {
  const heading = run.unit.charAt(0).toUpperCase() + run.unit.slice(1);
  setTexts({
    ...(run.is_custom ? CUSTOM : LANGUAGE_MODEL),
    ...(run.has_dpo ? DPO : {}),
    ...(run.evaluation_set === "training-set" ? MEMORIZING : {}),
    ...(run.evaluation_set === "public-text" ? PUBLIC_TEXT : {}),
    unit: run.unit,
    "axis-unit": heading,
    "peers-speed": `${heading}/s`,
    "contributors-note": `${run.unit}, as claimed`,
  });
  byId("heldout-key").hidden = !run.has_loss;
}
