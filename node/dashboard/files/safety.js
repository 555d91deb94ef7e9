// Could this machine end; what is wrong; what is not protected.

import { isLive, now, request, state } from "./agent.js";
import { openArtifact } from "./artifacts.js";
import { confirmed, drain } from "./dialogs.js";
import { button, calm, chip, dated, h, head, name, sentence, show, table } from "./dom.js";
import { STATES, awayState } from "./fleet.js";
import { bytes, capital, clock, counted, number, some, span } from "./words.js";

const HOLD_MS = 2500;
let lastNo = { until: 0 };

// A no stays a little: a database that is safe for a moment after each snapshot would make the page jump.
function steady() {
  const { verdict } = state.parts;
  if (verdict?.state === "no") lastNo = { verdict, until: performance.now() + HOLD_MS };
  return performance.now() < lastNo.until ? lastNo.verdict : verdict;
}

// "yes", "no", "unknown" or "stale". A yes ends by our own clock too: the agent may not get to take it back.
export function standing() {
  const verdict = steady();
  if (!isLive() || !verdict) return "stale";
  return verdict.state === "yes" && now() - verdict.checked_at >= verdict.holds_seconds ? "unknown" : verdict.state;
}

export const ANSWERS = { yes: "Yes", no: "Not now", unknown: "Not checked", stale: "Not known" };

function answer(how, verdict) {
  if (how === "stale") return ["Not known", "The agent has not been heard lately. Do not end this machine by what stands here."];
  if (how === "yes") {
    const where = `on other nodes${state.parts.status.external.some((place) => place.url) ? " or in a bucket" : ""}`;
    const warning = verdict.ephemeral_only ? ` The copies of ${counted(verdict.ephemeral_only, "artifact")} are on ephemeral nodes only.` : "";
    return [`Yes, as of ${clock(verdict.checked_at)}`, `Every file in ${verdict.directories.join(" and ")} has a confirmed copy ${where}.${warning}`];
  }
  if (how === "unknown" && verdict.was_safe) return [`Not checked since ${clock(verdict.checked_at)}`, "Then it could have ended, and no risk has been seen since. Check before you end it."];
  if (how === "unknown") {
    let why = verdict.complete ? "Only a look at every file can say yes." : "Not all folders were looked at yet.";
    if (verdict.open_files) why = `Programs have ${counted(verdict.open_files, "file")} open; a check takes in what they have written.`;
    return ["Not checked", `Nothing is known to be at risk. ${why}`];
  }
  const what = [
    verdict.lost_count > 0 && `${counted(verdict.lost_count, "artifact")} (${bytes(verdict.lost_bytes)}) that ${verdict.lost_count === 1 ? "is" : "are"} not safe elsewhere`,
    verdict.files > 0 && `${counted(verdict.files, "file")} (${bytes(verdict.bytes)}) that ${verdict.files === 1 ? "is" : "are"} not protected`,
  ];
  return ["Not now", `With it would go ${verdict.checked_at && verdict.complete ? "" : "at least "}${what.filter(Boolean).join(", and ")}.`];
}

function check() {
  const explanation = ["As ", h("code", "spore safe"), " does: takes in what was written, pushes what is at risk and looks at every file, for at most a minute."];
  confirmed("Check now?", explanation, "Check", async ({ signal }) => {
    const { safe } = await (await request("check", { method: "POST", signal })).json();
    const at = clock(now());
    return [safe, safe ? `Every file that was checked had a confirmed copy elsewhere at ${at}. The page says how it is since.` : `At ${at} this machine could not end. The page says why.`];
  });
}

function newest() {
  const last = state.parts.ages?.newest;
  if (!last) return null;
  const others = last.others.filter((node) => !awayState(node));
  const where = others.length ? `is on ${counted(others.length, "other machine")}: ${some(others)}` : "is on no other machine";
  return h("p.newest", h("span.note", `Newest artifact, ${span(now() - last.at)} old`), h("span", button(name(last.name), () => openArtifact(last.name), ".link"), ` ${where}`), dated("ages"));
}

export function showVerdict() {
  const [verdict, { status }, how] = [steady(), state.parts, standing()];
  const [short, long] = answer(how, verdict);
  const more = verdict.lost_count - verdict.lost.length;
  document.getElementById("verdict").dataset.standing = how;
  show(
    "verdict",
    h(
      "div.answer",
      h("span.sign", { "aria-hidden": "true" }),
      h("div.words", h("h2", { id: "verdict-title" }, "Could this machine end now?"), h("p.short", short), h("p.long", long)),
      h("div.actions", button("Check now…", check, how === "yes" ? "" : ".main"), state.owner && button(status.draining ? "End the drain…" : "Drain…", drain)),
    ),
    verdict.lost.length > 0 &&
      h(
        "div.lost",
        table(["Would be lost", "Size.number", "Why.why"], verdict.lost.map((row) => [name(row.name), row.size ? bytes(row.size) : "", sentence(row.why)])),
        more > 0 && h("p.note", sentence(`and ${number(more)} more: \`spore safe --json\` names them`)),
      ),
    newest(),
  );
}

// Of many, those that are simply down share a line.
function* away({ away: first, away_count: count }) {
  const named = first.filter((node) => count <= 3 || node.state !== "down" || node.at_risk_bytes).slice(0, 3);
  for (const node of named) {
    const owed = node.at_risk_bytes ? `It last said that it had ${bytes(node.at_risk_bytes)} at risk. ` : "";
    yield [STATES[node.state].tone, `${node.node} ${STATES[node.state].said}`, owed + node.unreachable];
  }
  const rest = count - named.length;
  const such = first.filter((node) => !named.includes(node)).map((node) => node.node);
  const title = `${counted(rest, named.length ? "more node" : "node")} ${rest > 1 ? "are" : "is"} away`;
  if (rest) yield ["bad", title, `${such.join(", ")}${rest > such.length ? ", …" : "."} Of a machine that is gone for good, say \`spore remove NODE\`.`];
}

function* alarms({ status, fleet }) {
  if (status.shut_out) yield ["bad", "Shut out", status.shut_out];
  if (!status.healthy) yield ["bad", "The disk failed a write", "Nothing new is accepted; see the agent's log."];
  if (status.disk.trouble) yield ["bad", "The store fails", status.disk.trouble];
  if (status.not_running.length) yield ["bad", "Restart the agent", `This stopped unexpectedly: ${status.not_running.join(", ")}.`];
  if (status.log_full) yield ["bad", "The log is full", "What is new waits for room; `spore risk` says what keeps it."];
  for (const notice of status.notices.coming ?? []) yield ["bad", "The provider takes this machine", notice.why];
  for (const [source, why] of Object.entries(status.notices.blind ?? {})) yield ["warn", `Notices of ${source} cannot be read`, why];
  if (fleet) yield* away(fleet);
  if (status.draining) yield ["warn", "This machine is drained", `It takes no copies for others. ${status.drain_why}`];
  else if (!status.disk.accepting && !status.excluded) yield ["warn", "This disk takes no more copies", `${status.disk.used_percent}% are used, and the cap is ${status.disk.cap_percent}%. It still sends.`];
}

export function showAlarms() {
  show("alarms", [...alarms(state.parts)].map(([tone, title, text]) => h(`p.alarm.${tone}`, h("strong", title), " ", h("span", sentence(text)))));
}

function group(found) {
  const others = found.files - 1;
  return h(
    "li",
    h("div.line", h("span", name(found.whole && others > 0 ? `${found.folder}/` : found.example), others > 0 && h("span.note", found.whole ? ` ${counted(found.files, "file")}` : ` and ${number(others)} more there`)), h("span.number", bytes(found.bytes))),
    h("p.note", sentence(capital(found.why)), found.add && [". To protect it, add below ", h("code", "kinds:"), " in the hosts file"]),
    found.add && h("code.block", found.add),
  );
}

export function showUnprotected() {
  const { groups, files, complete } = state.parts.verdict;
  const more = files - groups.reduce((sum, each) => sum + each.files, 0);
  show(
    "unprotected",
    head("unprotected", "Not protected", files > 0 && chip(counted(files, "file"), "warn")),
    h("ul.rows", groups.map(group)),
    more > 0 && h("p.note", sentence(`${counted(more, groups.length ? "more file" : "file")}: \`spore risk --unprotected\` names them`)),
    !files && calm(complete ? "No file was found that is left out." : "None so far; not all folders were looked at yet."),
  );
}
