// The table of peers, each with the reason why it is paused, slow or refused; and the warnings.

import { byId, labelledCell, make, setPill, setText, shortList } from "./dom.js";
import { UNKNOWN, age, bytes, duration, loss, numbered, peerName, ranges, shortId, speed, whole } from "./format.js";
import { standingLabel, standingPill } from "./standing.js";

const HEADINGS = [...byId("peers").tHead.rows[0].cells].slice(2);

// "relayed" means that the peer reaches some other nodes only through a relay.
function route(peer) {
  return peer.num_relayed ? `relayed to ${whole(peer.num_relayed)}` : "direct";
}

// The texts of a row. They change less often than the peer's numbers.
function texts(peer, hasPublic) {
  const isTrainer = peer.role === "trainer" && peer.state !== "revoked";
  const traffic = [peer.sent_bytes, peer.received_bytes].map((n) => [peer.state === "revoked" ? UNKNOWN : bytes(n)]);
  const work = isTrainer ? [whole(peer.round), speed(peer.tokens_per_s)] : [UNKNOWN, UNKNOWN];
  const losses = [[peer.train_loss, peer.train_loss_age_s], [peer.heldout_loss, peer.heldout_age_s]].map(([value, s]) => [loss(value), age(value, s)]);
  return {
    name: peerName(peer),
    id: `${shortId(peer.peer)} · ${route(peer)}`,
    about: peer.peer,
    state: peer.state,
    label: { silent: `silent for ${duration(peer.age_s)}`, leaving: "left" }[peer.state] ?? peer.state,
    standing: hasPublic && isTrainer ? peer.standing : null,
    standingText: standingLabel(peer.standing, peer.state),
    stages: peer.stages.length ? numbered("stage", ranges(peer.stages)) : "",
    why: peer.why,
    numbers: [...work.map((text) => [text]), ...losses, ...traffic, [peer.version || UNKNOWN]],
  };
}

function row({ name, id, about, state, label, standing, standingText, stages, why, numbers }) {
  const who = make("td", "", make("span", "name", name), " ", make("span", "id quiet small", id));
  who.title = about;
  if (standing) who.firstChild.after(" ", standingPill(standing, standingText));
  const doing = make("td", "", setPill(make("span", "pill"), state, label), " ", make("span", "why quiet small", why));
  if (stages) doing.firstChild.after(" ", make("span", "stages quiet small", stages));
  const cells = numbers.map(([text, note], i) => labelledCell(HEADINGS[i].textContent, text, " ", make("span", "age quiet small", note ?? "")));
  return make("tr", "", who, doing, ...cells);
}

const show = shortList(byId("peers").tBodies[0], byId("peers-more"), 10, row);
const showWarnings = shortList(byId("warnings").firstElementChild, byId("warnings-more"), 3, (text) => make("li", "", text));

export function drawPeers({ peers, swarm, warnings }) {
  byId("warnings").hidden = warnings.length === 0;
  showWarnings(warnings);
  setText(byId("peers-note"), `as each reports itself; ${bytes(swarm.sent_bytes)} sent in all`);
  const hasPublic = peers.some((peer) => peer.standing !== "trusted");
  show(peers.map((peer) => texts(peer, hasPublic)));
}
