// In a run on local data: how much of each site's data is trained, and the loss on it.

import { byId, make, setPill, shortList } from "./dom.js";
import { count, duration, loss } from "./format.js";

function row({ name, data_tokens: dataTokens, epochs, first_loss: firstLoss, loss: lastLoss, loss_age_s: ageS, problem }) {
  const first = make("td", "", make("span", "name", name));
  if (problem) first.append(" ", setPill(make("span", "pill"), "refused", "badly served"));
  const numbers = [count(dataTokens), epochs < 1000 ? epochs.toFixed(2) : count(epochs), loss(firstLoss), loss(lastLoss)];
  const cells = numbers.map((text) => make("td", "number", text));
  if (ageS !== null) cells.at(-1).append(" ", make("span", "quiet small", `(${duration(ageS)} old)`));
  return make("tr", "", first, ...cells);
}

const show = shortList(byId("sites").tBodies[0], byId("sites-more"), 6, row);

export function drawSites({ sites }) {
  byId("sites-card").hidden = sites.length === 0;
  show(sites);
}
