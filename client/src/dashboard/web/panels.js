// Lays Grafana's panels out, draws its tiles and tables, and keeps all of them current.
/** @import { Board, Field, Panel, Series } from "./types" */
import { Failure, attempt, capital, make, part, typed } from "../../web_ui/web/dom.js";
import { colourAt, fieldOf, format, numberOf, seriesOf } from "./fields.js";
import { graph } from "./graph.js";
import { ring } from "./ring.js";

const REFRESH_MS = 3000;

/** How long the answer to a demo's button stays. */
const NEWS_MS = 30_000;

/** A phone has no room for these columns. */
const MINOR_COLUMNS = ["Zone", "Reached", "Used"];

const period = typed("period", HTMLSelectElement);

/** @type {Board | null} */
let shown = null;
let pointerX = 0;
let newsTimer = 0;

/** @param {Panel} panel */
function stat(panel) {
  const texts = seriesOf(panel).map((it) => (panel.options.textMode === "name" ? it.name : format(numberOf(it), panel.fieldConfig.defaults)));
  return [make("p", { className: "figure" }, texts.sort().join(", ") || "no data")];
}

/**
 * A cell's content: a label with the colour of its meaning, or a figure, which may have a bar.
 * @param {string | number} value
 * @param {Field} field
 */
function cell(value, field) {
  if (typeof value === "string") {
    const colour = field.mappings?.[0]?.options[value]?.color;
    return [colour ? make("span", { className: `dot ${colour}` }) : "", make("bdi", {}, value)];
  }
  if (field["custom.cellOptions"]?.type !== "gauge") return [format(value, field)];
  const filled = make("span", { className: colourAt(value, field) });
  filled.style.width = `${100 * value}%`;
  return [make("span", { className: "gauge" }, make("span", { className: "bar" }, filled), format(value, field))];
}

/** @param {Panel} panel */
function table(panel) {
  const columns = Object.entries(panel.transformations?.at(-1)?.options.renameByName ?? {});
  // JSON's objects arrive sorted by key, so the order comes from its own list.
  const order = panel.transformations?.at(-1)?.options.indexByName ?? {};
  columns.sort(([left], [right]) => (order[left] ?? 0) - (order[right] ?? 0));
  // Machines that are not up come first, so that nobody has to scroll to them.
  const rank = (/** @type {Series} */ { metric }) => `${Number(metric.state === "up")} ${metric[columns[0]?.[0] ?? ""]}`;
  const sorted = [...panel.targets[0]?.result ?? []].sort((one, other) => rank(one).localeCompare(rank(other)));
  const rows = sorted.map(({ metric }) => columns.map(([key, title]) => {
    const target = panel.targets.find(({ refId }) => key === `Value #${refId}`);
    const same = target?.result.find((other) => Object.entries(other.metric).every(([label, text]) => metric[label] === text));
    // A silent machine's use is an estimate.
    if (title === "Used" && metric.state === "away") return `about ${format(numberOf(same), fieldOf(panel, title))}`;
    return target ? numberOf(same) : metric[key] ?? "";
  }));
  if (rows.length === 0) return ["no data"];
  const styleOf = (/** @type {string} */ title) => ({ className: MINOR_COLUMNS.includes(title) ? "minor" : "" });
  const head = make("tr", {}, ...columns.map(([, title]) => make("th", styleOf(title), title)));
  const body = rows.map((row) => make("tr", {}, ...columns.map(([, title], at) =>
    make("td", styleOf(title), ...cell(row[at] ?? "", fieldOf(panel, title))))));
  return [make("table", {}, make("thead", {}, head), make("tbody", {}, ...body))];
}

/** @param {Board} board */
function draw(board) {
  shown = board;
  part("demo").hidden = !board.is_demo;
  // A graph needs its width, so all panels have their places first.
  const placed = board.panels.map((panel) => {
    const id = `panel-${panel.id}`;
    const section = document.getElementById(id) ?? part("panels").appendChild(make("section", { id }));
    const worst = Math.max(...seriesOf(panel).map(numberOf));
    section.className = `${panel.type} ${colourAt(worst, panel.fieldConfig.defaults)}`;
    section.style.setProperty("--columns", String(panel.gridPos.w));
    if (!section.firstChild) section.append(make("h2", { title: panel.description }, panel.title), make("div", {}));
    return { panel, body: section.children[1] };
  });
  for (const { panel, body } of placed) {
    if (!body) continue;
    const isPointedAt = body.querySelector("svg:hover") !== null;
    body.replaceChildren(...{ stat, table, timeseries: graph, piechart: ring }[panel.type](panel, board, body.clientWidth));
    if (isPointedAt) body.querySelector("svg")?.dispatchEvent(new PointerEvent("pointermove", { clientX: pointerX }));
    // The keyboard must be able to scroll a long table.
    if (panel.type === "table") body.setAttribute("tabindex", "0");
  }
}

/** Old figures never stay on the screen. */
const refresh = () => attempt("said", async () => {
  const response = await fetch(`/panels/${period.value}`).catch(() => null);
  if (response?.ok) return draw(await response.json());
  shown = null;
  part("panels").replaceChildren();
  throw new Failure(response ? `${capital(await response.text())}.` : "The dashboard has ended.");
});

period.onchange = refresh;
addEventListener("pointermove", ({ clientX }) => (pointerX = clientX));
addEventListener("resize", () => shown && draw(shown));
for (const [id, news] of Object.entries({ kill: "A node is dead.", revive: "The dead nodes run again." })) {
  part(id).onclick = () => attempt("pressed", async () => {
    clearTimeout(newsTimer);
    newsTimer = window.setTimeout(() => part("pressed").replaceChildren(), NEWS_MS);
    const response = await fetch(`/${id}`, { method: "POST" });
    return response.ok ? `${news} The figures below follow within half a minute.` : "The demo is still busy.";
  });
}
for (;;) {
  if (!document.hidden) await refresh();
  await new Promise((resolve) => setTimeout(resolve, REFRESH_MS));
}
