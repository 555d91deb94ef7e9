// Where the page begins: it follows the agent, and draws all parts when that speaks and when time passes.

import { showAges, showEvents, showMoving, showOutside } from "./activity.js";
import { age, follow, isLive, state, takeToken } from "./agent.js";
import { loadArtifacts, showArtifacts, showConflicts } from "./artifacts.js";
import { showDetails } from "./dialogs.js";
import { chip, h, sentence, show, visible } from "./dom.js";
import { showFleet } from "./fleet.js";
import { ANSWERS, showAlarms, showUnprotected, showVerdict, standing } from "./safety.js";
import { span } from "./words.js";

const PARTS = [showVerdict, showAlarms, showUnprotected, showMoving, showFleet, showArtifacts, showAges, showConflicts, showOutside, showEvents, showDetails];
const COLOURS = { yes: "#1a9a55", no: "#e08600" };
const SPOKEN_MS = 3000; // an answer that lasts less is not read out
let icon, spoken;

function whyStale() {
  const old = state.parts.status ? ` What you see is ${span(age("status"))} old.` : "";
  if (state.link === "refused") return `This address is not valid, or not any more. \`spore ui\` on the machine gives one.${old}`;
  if (state.link === "connecting") return old && `Connecting to the agent.${old}`;
  return `The agent does not answer.${old} Trying again; if you came through SSH, see whether that still runs.`;
}

function draw() {
  const { status } = state.parts;
  const [live, how] = [isLive(), standing()];
  document.body.classList.toggle("stale", !live);
  show("link", live ? chip("live", "good") : state.link === "connecting" ? chip("connecting") : chip("not live", "bad"));
  // The age is for the eyes: read out, it would interrupt every second.
  const why = live ? "" : whyStale();
  show("stale", why && h("p", h("span.unseen", why.replace(/ What you see.*? old\./, "")), h("span", { "aria-hidden": "true" }, sentence(why))));
  if (!status) return;
  show("who", "spore ", h("span.note", h("bdi", status.cluster), " / "), h("bdi", status.node));
  document.querySelector("main").hidden = false;
  for (const part of PARTS) part();
  document.title = visible(`${live ? `${ANSWERS[how]} · ` : ""}${status.node} · spore`);
  if (icon === how) return;
  icon = how;
  const circle = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 2 2"><circle cx="1" cy="1" r=".8" fill="${COLOURS[how] ?? "#888"}"/></svg>`;
  document.querySelector("link[rel=icon]").href = `data:image/svg+xml,${encodeURIComponent(circle)}`;
  clearTimeout(spoken);
  spoken = setTimeout(() => show("spoken", `Could this machine end now? ${ANSWERS[how]}.`), SPOKEN_MS);
}

function begin() {
  takeToken();
  follow(draw);
  loadArtifacts();
}

addEventListener("hashchange", begin);
document.addEventListener("visibilitychange", () => follow(draw));
setInterval(() => document.hidden || draw(), 500);
begin();
