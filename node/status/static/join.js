// The command with which a visitor joins an open run, and what their computer needs.

import { byId, setText, setTexts } from "./dom.js";
import { bytes, duration } from "./format.js";

const button = byId("join-copy");

export function drawJoin({ run, swarm, join }) {
  const isFinished = Boolean(swarm.ending) || swarm.run_left_s === 0;
  const isOffered = join !== null && !isFinished;
  byId("join-open").hidden = byId("join-link").hidden = !isOffered;
  byId("join-closed").hidden = isOffered;
  const closed = run.is_open
    ? "The command to join comes from the organiser's computer, which has not sent it yet."
    : "This run needs an invitation link. Ask its organiser for one.";
  setText(byId("join-closed"), isFinished ? "The training is finished. Thank you to all who helped." : closed);
  if (!isOffered) return;
  byId("join-install").hidden = run.is_custom;
  setTexts({
    "join-traffic-label": join.run_s === null ? "Traffic a day, each way" : `Traffic each way, if the run takes ${duration(join.run_s)}`,
    "join-command": run.is_custom
      ? `llm_node.Swarm("${join.link}", model, optimizer, loss=held_out_loss)`
      : `llm-node join --peer ${join.link}`,
    "join-memory": `about ${bytes(join.memory_bytes)}`,
    "join-disk": `up to ${bytes(join.disk_bytes)}`,
    "join-download": `about ${bytes(join.download_bytes)}`,
    "join-traffic": `up to ${bytes(join.daily_bytes)}`,
  });
}

// Most status pages use plain HTTP, where browsers offer no `navigator.clipboard`.
button.addEventListener("click", () => {
  getSelection().selectAllChildren(byId("join-command"));
  setText(button, document.execCommand("copy") ? "Copied" : "Press Ctrl+C");
});
button.addEventListener("blur", () => setText(button, "Copy"));
