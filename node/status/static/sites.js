// In a run on local data: how much of each site's data is trained, and the loss on it.

import { byId, labelledCell, make, setPill, setText, shortList } from "./dom.js";
import { age, count, loss } from "./format.js";

const HEADINGS = [...byId("sites").tHead.rows[0].cells].slice(1);

function row({ name, data_tokens: dataTokens, epochs, first_loss: firstLoss, loss: lastLoss, loss_age_s: ageS, problem }) {
  const first = make("td", "", make("span", "name", name));
  if (problem) first.append(" ", setPill(make("span", "pill"), "refused", "badly served"));
  const numbers = [count(dataTokens), epochs < 1000 ? epochs.toFixed(2) : count(epochs), loss(firstLoss), loss(lastLoss)];
  const cells = numbers.map((text, i) => labelledCell(HEADINGS[i].textContent, text));
  cells.at(-1).append(" ", make("span", "age quiet small", age(lastLoss, ageS)));
  return make("tr", "", first, ...cells);
}

const show = shortList(byId("sites").tBodies[0], byId("sites-more"), 6, row);

export function drawSites({ sites, swarm }) {
  byId("sites-card").hidden = sites.length === 0;
  setText(HEADINGS.at(-1), swarm.ending?.phase === "approved" ? "Final loss" : "Loss now");
  show(sites);
}
