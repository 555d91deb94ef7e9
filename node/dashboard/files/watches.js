// The card for runs and watched directories. It is hidden while the cluster has neither.

import { now, state } from "./agent.js";
import { openArtifact } from "./artifacts.js";
import { button, chip, dated, h, head, name, sentence, show, table } from "./dom.js";
import { bytes, number, span } from "./words.js";

const RUN_TONES = { running: "busy", finished: "good", preempted: "warn", interrupted: "warn", failed: "bad", unsafe: "bad" };

function watchRow(row) {
  const label = row.time ? button(name(row.name), () => openArtifact(`watch/${row.name}`), ".link") : name(row.name);
  return [
    [label, row.why && h("p.note", sentence(row.why))],
    row.state ? chip(row.state, RUN_TONES[row.state]) : chip(row.watched ? "watched here" : "stored"),
    row.step === null ? "" : number(row.step),
    row.time ? `${span(now() - row.time)} ago` : "none yet",
    row.node,
    bytes(row.bytes),
    [number(row.copies), row.time && !row.durable && chip("not durable yet", "warn")],
  ];
}

export function showWatches() {
  const { rows, count } = state.parts.watches ?? { rows: [], count: 0 };
  document.getElementById("watches").hidden = !count;
  show(
    "watches",
    head("watches", "Runs and watched directories", count > 0 && dated("watches")),
    count > 0 && table(["Name", "State", "Step.number", "Snapshot", "Written on.roomy", "Size.number.roomy", "Remote copies.number"], rows.map(watchRow)),
    count > rows.length && h("p.note", sentence(`and ${number(count - rows.length)} older ones: \`spore runs\` and \`spore watch\` list them`)),
  );
}
