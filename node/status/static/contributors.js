// The contributors, with a bar for the tokens that each of them claims.

import { byId, make, setText, shortList } from "./dom.js";
import { count, plural } from "./format.js";
import { standingPill } from "./standing.js";

function item({ name, invitation, is_trusted: isTrusted, is_verified: isVerified, peers, tokens, maxTokens, hasPublic }) {
  const trusted = invitation.trim() ? `invitation “${invitation}”` : "unnamed invitation";
  const invited = isTrusted ? trusted : "public invitation";
  const about = peers > 1 ? `${invited}, ${plural(peers, "computer")}` : invited;
  const bar = make("span", "bar");
  bar.style.width = `${(100 * tokens) / maxTokens}%`;
  const pill = isTrusted || isVerified ? standingPill(isTrusted ? "trusted" : "verified") : standingPill("pending", "not verified");
  const who = make("span", "", make("span", "name", name), " ", hasPublic ? pill : "", " ", make("span", "quiet small", about));
  return make("li", "", who, make("span", "number", count(tokens)), bar);
}

const show = shortList(byId("contributors"), byId("contributors-more"), 6, item);

export function drawContributors({ contributors, run, swarm }) {
  const [claimed, counted] = [count(swarm.claimed_tokens), count(swarm.tokens)];
  const explanation = `Together they claim ${claimed} ${run.unit}. Only ${counted} count in “${byId("tokens-title").textContent}”, because public volunteers' work counts only as far as audits have confirmed it.`;
  setText(byId("contributors-sum"), explanation);
  byId("contributors-sum").hidden = claimed === counted;
  byId("contributors-empty").hidden = contributors.length > 0;
  const hasPublic = contributors.some((entry) => !entry.is_trusted);
  show(contributors.map((entry) => ({ ...entry, hasPublic, maxTokens: Math.max(contributors[0].tokens, 1) })));
}
