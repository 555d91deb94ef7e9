// The chart of a run: its saved and its durable step over time, with a band for each attempt.

import { h, svg } from "./dom.js";
import { clock, number } from "./words.js";

const CHART = { height: 210, top: 22, bottom: 24, right: 8, digitWidth: 7.5 };
const LABEL_WIDTH = 70; // a narrower band shows only its attempt's number

// Returns the [time, step] at which an attempt's saved step, or its durable one, changed.
function changesOf(attempt, level, field) {
  const points = attempt.first_step === null ? [] : [[attempt.started, attempt.first_step]];
  for (const save of attempt.saves) if (save[field] !== null) points.push([Math.max(save[field], attempt.started), level(save)]);
  return points;
}

function roundStep(highest) {
  const power = 10 ** Math.max(0, Math.floor(Math.log10(highest / 4)));
  return [1, 2, 5, 10].map((factor) => factor * power).find((step) => highest / step <= 4);
}

export function stepChart(attempts, end, width) {
  const saves = attempts.flatMap((attempt) => attempt.saves);
  if (!saves.length) return null;
  const hasSteps = saves.every((save) => save.step !== null);
  const level = (save) => (hasSteps ? save.step : saves.indexOf(save) + 1);
  const drawn = hasSteps ? attempts : attempts.map((attempt) => ({ ...attempt, first_step: null }));
  const highest = Math.max(1, ...saves.map(level), ...drawn.map((attempt) => attempt.first_step));
  const first = Math.min(...attempts.map((attempt) => attempt.started));
  const last = Math.max(first + 1, end, ...saves.map((save) => save.durable_time ?? save.time));
  const tick = roundStep(highest);
  const ceiling = Math.ceil(highest / tick) * tick;
  const left = 10 + CHART.digitWidth * number(ceiling).length;
  const floor = CHART.height - CHART.bottom;
  const x = (time) => Math.round(left + ((time - first) / (last - first)) * (width - left - CHART.right));
  const y = (step) => Math.round(floor - (step / ceiling) * (floor - CHART.top - 6));

  const band = (attempt) => {
    const from = x(attempt.started);
    const size = Math.max(2, x(attempt.ended ?? last) - from);
    const label = size > LABEL_WIDTH ? `Attempt ${attempt.number}` : size > 14 && String(attempt.number);
    return [
      svg("rect", { class: `band ${attempt.state}`, x: from, y: 0, width: size, height: floor }),
      svg("line", { class: "start", x1: from, x2: from, y1: 0, y2: floor }),
      label && svg("text", { x: from + 5, y: 14 }, label),
    ];
  };
  const grid = Array.from({ length: ceiling / tick + 1 }, (_, at) => [
    svg("line", { class: "grid", x1: left, x2: width - CHART.right, y1: y(at * tick), y2: y(at * tick) }),
    svg("text", { x: left - 6, y: y(at * tick) + 4, "text-anchor": "end" }, number(at * tick)),
  ]);
  const stairs = (field, kind) => {
    const points = drawn.flatMap((attempt) => changesOf(attempt, level, field)).sort((one, other) => one[0] - other[0]);
    const path = points.map(([time, step], at) => (at ? `H${x(time)}V${y(step)}` : `M${x(time)} ${y(step)}`)).join("");
    return path && svg("path", { class: kind, d: `${path}H${x(last)}` });
  };
  const unit = hasSteps ? "step" : "save";
  const summary = `Saved and durable ${unit}s from ${clock(first)} to ${clock(last)}`;
  return h(
    "figure.chart",
    h("figcaption.chips", h("span.key.saved", `Saved ${unit}`), h("span.key.durable", `Durable ${unit}`)),
    svg(
      "svg",
      { viewBox: `0 0 ${width} ${CHART.height}`, role: "img", "aria-label": summary },
      attempts.map(band),
      grid,
      stairs("time", "saved"),
      stairs("durable_time", "durable"),
      svg("text", { x: left, y: CHART.height - 6 }, clock(first)),
      svg("text", { x: width - CHART.right, y: CHART.height - 6, "text-anchor": "end" }, clock(last)),
    ),
  );
}
