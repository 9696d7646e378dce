// Draws Grafana's tiles, tables and curves.
/** @import { Board, Field, Panel, Series } from "./types" */
import { attempt, date, make, part, size, span, typed } from "../../page/web/dom.js";

const REFRESH_MS = 3000;
const SVG = "http://www.w3.org/2000/svg";
const COLOURS = ["blue", "teal", "purple", "orange", "green", "yellow", "red", "dark-red"];

const period = typed("period", HTMLSelectElement);

/**
 * @param {Panel} panel
 * @param {string} name
 * @returns {Field}
 */
function fieldOf({ fieldConfig: { defaults, overrides } }, name) {
  const own = overrides.filter(({ matcher }) => matcher.id === "byType" || matcher.options === name).flatMap((it) => it.properties);
  return { ...defaults, ...Object.fromEntries(own.map(({ id, value }) => [id, value])) };
}

/**
 * @param {number} value
 * @param {Field} field
 */
function format(value, { unit, mappings }) {
  const mapped = mappings?.[0]?.options[value];
  if (mapped) return mapped.text;
  if (Number.isNaN(value)) return "–";
  if (unit === "decbytes") return size(value);
  if (unit === "s") return value < 60 ? `${Math.round(value)} s` : span(value);
  return unit === "percentunit" ? `${Math.round(100 * value)} %` : value.toLocaleString();
}

const numberOf = (/** @type {Series | undefined} */ series) => Number(series?.value?.[1]);

/** @param {Panel} panel */
const seriesOf = ({ targets }) => targets.flatMap(({ legendFormat, result }) =>
  result.map((series) => ({ ...series, name: legendFormat.replace(/{{(\w+)}}/g, (_, label) => series.metric[label] ?? "") })));

/** @param {Panel} panel */
function stat(panel) {
  const texts = seriesOf(panel).map((it) => (panel.options.textMode === "name" ? it.name : format(numberOf(it), panel.fieldConfig.defaults)));
  return [make("p", { className: "figure" }, texts.sort().join(", ") || "no data")];
}

/** @param {Panel} panel */
function table(panel) {
  const columns = Object.entries(panel.transformations?.at(-1)?.options.renameByName ?? {});
  // JSON's objects arrive sorted by key, so the order comes from its own list.
  const order = panel.transformations?.at(-1)?.options.indexByName ?? {};
  columns.sort(([left], [right]) => (order[left] ?? 0) - (order[right] ?? 0));
  const rows = (panel.targets[0]?.result ?? []).map(({ metric }) => columns.map(([key, title]) => {
    const target = panel.targets.find(({ refId }) => key === `Value #${refId}`);
    const same = target?.result.find((other) => Object.entries(other.metric).every(([label, text]) => metric[label] === text));
    return target ? format(numberOf(same), fieldOf(panel, title)) : metric[key] ?? "";
  }));
  const row = (/** @type {"th" | "td"} */ tag, /** @type {string[]} */ cells) => make("tr", {}, ...cells.map((cell) => make(tag, {}, cell)));
  const head = make("thead", {}, row("th", columns.map(([, title]) => title)));
  return [rows.length > 0 ? make("table", {}, head, make("tbody", {}, ...rows.sort().map((cells) => row("td", cells)))) : "no data"];
}

function path(className = "", line = "") {
  const element = document.createElementNS(SVG, "path");
  element.setAttribute("class", className);
  element.setAttribute("d", line);
  return element;
}

/**
 * @param {Panel} panel
 * @param {Board} board
 */
function timeseries(panel, { start, end, step }) {
  const all = seriesOf(panel).map(({ name, values = [] }, at) => {
    const field = fieldOf(panel, name);
    const points = new Map(values.map(([time, value]) => [Math.round((time - start) / step), Number(value)]));
    return { name: field.displayName ?? name.replaceAll("_", " "), points, colour: field.color?.fixedColor ?? COLOURS[at % COLOURS.length] };
  });
  const curves = all.filter(({ points }) => [...points.values()].some((value) => value > 0));
  if (curves.length === 0) return [all.length > 0 ? "None in this period." : "no data"];
  const top = Math.max(...curves.map(({ points }) => Math.max(...points.values())));
  const last = (end - start) / step;
  const cursor = path();
  const graph = document.createElementNS(SVG, "svg");
  graph.setAttribute("viewBox", `0 0 ${last} 100`);
  graph.setAttribute("preserveAspectRatio", "none");
  graph.append(cursor, ...curves.map(({ points, colour }) =>
    path(colour, [...points].map(([at, value]) => `${points.has(at - 1) ? "L" : "M"}${at} ${100 - (100 * value) / top}h0`).join(""))));

  const { defaults } = panel.fieldConfig;
  const time = make("time", {});
  const legend = make("p", { className: "legend" });
  const pointAt = (/** @type {number} */ at) => {
    cursor.setAttribute("d", `M${at} 0V100`);
    time.textContent = at === last ? "now" : date(1000 * (start + at * step));
    legend.replaceChildren(...curves.map(({ name, points, colour }) =>
      make("span", {}, make("span", { className: `dot ${colour}` }), make("bdi", {}, name), `: ${format(points.get(at) ?? NaN, defaults)}`)));
  };
  graph.onpointermove = ({ clientX }) => pointAt(Math.round((last * (clientX - graph.getBoundingClientRect().left)) / graph.clientWidth));
  graph.onpointerleave = () => pointAt(last);
  pointAt(last);
  return [make("small", {}, format(top, defaults)), graph, make("p", { className: "ends" }, make("time", {}, date(1000 * start)), time), legend];
}

/** @param {Board} board */
function draw(board) {
  part("demo").hidden = !board.is_demo;
  for (const panel of board.panels) {
    const id = `panel-${panel.id}`;
    const section = document.getElementById(id) ?? part("panels").appendChild(make("section", { id }));
    if (section.querySelector("svg:hover")) continue;
    const worst = Math.max(...seriesOf(panel).map(numberOf));
    const reached = panel.fieldConfig.defaults.thresholds?.steps.filter(({ value }) => value !== null && worst >= value);
    section.className = `${panel.type} ${reached?.at(-1)?.color ?? ""}`;
    section.style.setProperty("--columns", String(panel.gridPos.w));
    section.replaceChildren(make("h2", { title: panel.description }, panel.title), ...{ stat, table, timeseries }[panel.type](panel, board));
  }
}

/** Old figures never stay on the screen. */
const refresh = () => attempt("said", async () => {
  const response = await fetch(`/panels/${period.value}`).catch(() => null);
  if (response?.ok) return draw(await response.json());
  part("panels").replaceChildren();
  throw new Error(response ? await response.text() : "the dashboard has ended");
});

period.onchange = refresh;
for (const id of ["kill", "revive"]) {
  part(id).onclick = () => attempt("said", async () =>
    ((await fetch(`/${id}`, { method: "POST" })).ok ? "The others notice that within half a minute." : "The demo is still busy."));
}
for (;;) {
  if (!document.hidden) await refresh();
  await new Promise((resolve) => setTimeout(resolve, REFRESH_MS));
}
