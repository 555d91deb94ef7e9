// The card for the watched directories that belong to no run. It is hidden while there are none.

import { now, state } from "./agent.js";
import { openArtifact } from "./artifacts.js";
import { button, chip, dated, h, head, name, sentence, show, table } from "./dom.js";
import { bytes, number, span } from "./words.js";

function watchRow(row) {
  const label = row.time ? button(name(row.name), () => openArtifact(`watch/${row.name}`), ".link") : name(row.name);
  return [
    [label, row.why && h("p.note", sentence(row.why))],
    chip(row.watched ? "watched here" : "stored"),
    row.step === null ? "" : number(row.step),
    row.time ? `${span(now() - row.time)} ago` : "none yet",
    name(row.node),
    bytes(row.bytes),
    row.time && !row.durable && !state.parts.status?.only_copy ? chip("not durable", "warn") : `${number(row.copies)} remote`,
  ];
}

export function showWatches() {
  const { rows, count } = state.parts.watches ?? { rows: [], count: 0 };
  document.getElementById("watches").hidden = !count;
  show(
    "watches",
    head("watches", "Watched directories", count > 0 && dated("watches")),
    count > 0 && table(["Name", "State.roomy", "Step.number.roomy", "Snapshot.whole", "Written on.roomy", "Size.number.roomy", "Copies.number"], rows.map(watchRow)),
    count > rows.length && h("p.note", sentence(`and ${number(count - rows.length)} older ones: \`spore watch\` lists them`)),
  );
}
