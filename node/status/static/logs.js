// The last exchanges, and the last joins, departures and rollbacks.

import { byId, make, setChildren, setPill, setTexts } from "./dom.js";
import { count, duration, markText, whole } from "./format.js";

const NUM_LINES = 6;
const OUTCOMES = {
  averaged: "averaged", clipped: "averaged, clipped", refused: "refused",
  alone: "no partner", timeout: "deadline passed", lost: "partner lost",
};

function exchangeItem({ name, partner, partner_name: partnerName, round, outcome, seconds, age_s: ageS }) {
  const pair = make("span", "", make("span", "name", name));
  if (partner !== null) pair.append(make("span", "quiet", " with "), make("span", "name", partnerName));
  const when = `round ${whole(round)}` + (partner === null ? "" : `, took ${seconds.toFixed(1)} s`) + `, ${duration(ageS)} ago`;
  return make("li", "", pair, make("span", "quiet small number", when), setPill(make("span", "pill"), outcome, OUTCOMES[outcome]));
}

function whyNoExchange(run, swarm, stages) {
  if (run.partners === "0") return "The computers of this run train without averaging.";
  if (stages.length) return "No exchange yet. Only computers that hold the same stage average their weights.";
  if (swarm.training === 1) return "One computer trains alone. Exchanges begin when a second one joins.";
  return "No exchange yet. The computers average their weights at the end of every round.";
}

export function drawLogs({ run, swarm, stages, exchanges, curve, generated_at_s: nowS }) {
  setChildren(byId("exchanges"), exchanges.slice(0, NUM_LINES), exchangeItem);
  const marks = curve.marks.slice(-NUM_LINES).reverse().map((mark) => [markText(mark), duration(Math.max(nowS - mark.at_s, 0))]);
  setChildren(byId("marks"), marks, ([text, age]) => make("li", "", make("span", "", text), make("span", "quiet small number", `${age} ago`)));
  byId("exchanges-empty").hidden = exchanges.length > 0;
  byId("marks-empty").hidden = marks.length > 0;
  setTexts({
    "exchanges-note": `${count(swarm.exchanges_averaged)} averaged, ${count(swarm.exchanges_failed)} reported as failed`,
    "exchanges-empty": whyNoExchange(run, swarm, stages),
  });
}
