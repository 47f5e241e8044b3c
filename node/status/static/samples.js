// What the model writes now, beside what it wrote at an earlier checkpoint after the same prompt.

import { byId, make, offerChoice, setChildren, setTexts } from "./dom.js";
import { age, whole } from "./format.js";

const slider = byId("sample-slider");
let sets = [];
let chosen = 0;
let nowS = 0;

function promptButton(prompt, i) {
  const button = make("button", "", prompt.trim() || "(no prompt)");
  button.type = "button";
  button.value = i;
  button.setAttribute("aria-pressed", i === chosen);
  return button;
}

function showSample(element, set) {
  const { prompt, text } = set.samples[chosen] ?? set.samples[0];
  const parts = [["prompt", set.is_chat ? `${prompt}\n` : prompt], text.trim() ? ["", text] : ["quiet", " (nothing more)"]];
  setChildren(element, parts, ([className, part]) => make("span", className, part));
  element.classList.toggle("chat", set.is_chat);
}

function show() {
  const now = sets.at(-1);
  slider.max = Math.max(sets.length - 2, 0);
  slider.hidden = sets.length < 3;
  const then = sets[slider.valueAsNumber];
  byId("earlier").hidden = sets.length < 2;
  slider.setAttribute("aria-valuetext", `round ${then.round}`);
  setChildren(byId("prompts"), now.samples.map((sample) => sample.prompt), promptButton);
  setTexts({
    "sample-now-title": [now.round ? `Newest, after round ${whole(now.round)}` : "At the start", age(now.made_at_s, nowS - now.made_at_s)].filter(Boolean).join(", "),
    "sample-then-title": then.round ? `Earlier, after round ${whole(then.round)}` : "At the start",
  });
  showSample(byId("sample-now"), now);
  showSample(byId("sample-then"), then);
}

export function drawSamples({ samples, generated_at_s: generatedAtS }) {
  nowS = generatedAtS;
  sets = samples;
  byId("samples").hidden = sets.length === 0;
  if (sets.length) show();
}

offerChoice(byId("prompts"), (value) => {
  chosen = Number(value);
  show();
});
slider.addEventListener("input", show);
