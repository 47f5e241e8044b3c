// For each invitation, the fractions of its recent updates that trusted peers used, refused, or did not receive; and revocations.

import { byId, labelledCell, make, setPill, setText, shortList } from "./dom.js";
import { UNKNOWN, duration, percent, plural, whole } from "./format.js";

const HEADINGS = [...byId("invitations").tHead.rows[0].cells].slice(1);

function row({ key, name, is_trusted: isTrusted, is_harmful: isHarmful, num_harmful_peers: numHarmful, is_revoked: isRevoked, num_revoked_peers: numRevoked, used, refused, waited }) {
  const total = used + refused + waited;
  const about = make("span", "quiet small", `${key} · ${isTrusted ? "trusted" : "public"}`);
  const first = make("td", "", make("span", "name", name.trim() || "unnamed"), " ", about);
  if (isHarmful) first.append(" ", setPill(make("span", "pill"), "refused", "harms the run"));
  else if (numHarmful) first.append(" ", setPill(make("span", "pill"), "harmful", plural(numHarmful, "harmful peer")));
  const computers = plural(numRevoked, "computer");
  if (numRevoked) first.append(" ", setPill(make("span", "pill"), "revoked", isRevoked ? `revoked, with ${computers}` : `${computers} revoked`));
  const numbers = total ? [whole(total), ...[used, refused, waited].map((n) => percent(n / total))] : HEADINGS.map(() => UNKNOWN);
  return make("tr", "", first, ...numbers.map((text, i) => labelledCell(HEADINGS[i].textContent, text)));
}

const show = shortList(byId("invitations").tBodies[0], byId("invitations-more"), 6, row);

export function drawInvitations({ invitations, exchanges }) {
  const newest = exchanges.find(({ partner }) => partner !== null);
  setText(byId("invitations-age"), newest ? `(the last one ${duration(newest.age_s)} ago)` : "");
  byId("invitations-card").hidden = invitations.length === 0;
  show(invitations);
}
