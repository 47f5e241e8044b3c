// Fetches the status document every few seconds, and lets the other modules draw their parts of it.

import { drawChart } from "./chart.js";
import { drawContributors } from "./contributors.js";
import { byId, setPill } from "./dom.js";
import { drawGlance } from "./glance.js";
import { drawInvitations } from "./invitations.js";
import { drawJoin } from "./join.js";
import { drawLogs } from "./logs.js";
import { drawOwnNode } from "./own_node.js";
import { drawPeers } from "./peers.js";
import { drawPipeline } from "./pipeline.js";
import { drawSamples } from "./samples.js";
import { drawSites } from "./sites.js";
import { drawSwarm } from "./swarm.js";
import { drawWording } from "./wording.js";

const REFRESH_MS = 3000;
const HIDDEN_MS = 250;
const PATIENCE_MS = 10000;
const PARTS = [drawWording, drawGlance, drawSites, drawChart, drawSamples, drawPipeline, drawSwarm, drawContributors, drawJoin, drawPeers, drawInvitations, drawLogs];

export function draw(status) {
  byId("main").hidden = false;
  for (const drawPart of PARTS) drawPart(status);
}

async function get(path) {
  const response = await fetch(path, { signal: AbortSignal.timeout(PATIENCE_MS) });
  return response.json();
}

async function refresh() {
  if (document.hidden) return setTimeout(refresh, HIDDEN_MS); // a forgotten tab should cost no traffic
  const answers = await Promise.all([get("api/v1/status"), get("api/v1/node")]).catch(() => null);
  setTimeout(refresh, REFRESH_MS);
  if (answers === null) return setPill(byId("connection"), "lost", "not connected, retrying");
  const [status, node] = answers;
  draw(status);
  drawOwnNode(node, status);
  setPill(byId("connection"), "live");
}

refresh();
