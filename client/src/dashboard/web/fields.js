// Reads a Grafana panel's settings: names, units and colours.
/** @import { Field, Panel, Series } from "./types" */
import { date, size, span } from "../../web_ui/web/dom.js";

/**
 * @param {Panel} panel
 * @param {string} name
 * @returns {Field}
 */
export function fieldOf({ fieldConfig: { defaults, overrides } }, name) {
  const fits = (/** @type {{ id: string, options: string }} */ { id, options }) =>
    (id === "byRegexp" ? new RegExp(options.slice(1, -1)).test(name) : options === name);
  const own = overrides.filter(({ matcher }) => fits(matcher)).flatMap((it) => it.properties);
  return { ...defaults, ...Object.fromEntries(own.map(({ id, value }) => [id, value])) };
}

/**
 * A time of today without its date.
 * @param {number} ms
 */
export const moment = (ms) => date(ms).replace(date(Date.now()).slice(0, 11), "");

/**
 * @param {number} value
 * @param {Field} field
 */
export function format(value, { unit, mappings }) {
  const mapped = mappings?.[0]?.options[value];
  if (mapped) return mapped.text;
  if (Number.isNaN(value)) return "–";
  switch (unit) {
    case "decbytes": return size(value);
    case "Bps": return `${size(Math.round(value))}/s`;
    case "s": return value < 60 ? `${Math.round(value)} s` : span(value);
    case "percentunit": return value > 0 && value < 0.01 ? "< 1 %" : `${Math.round(100 * value)} %`;
    case "prefix:1 in ": return `1 in ${value.toLocaleString(undefined, { maximumSignificantDigits: 2 })}`;
    case "dateTimeAsLocalNoDateIfToday": return moment(value);
    default: return value.toLocaleString(undefined, { maximumFractionDigits: value < 10 ? 1 : 0 });
  }
}

/**
 * The colour of the highest threshold that a value reaches.
 * @param {number} value
 * @param {Field} field
 */
export const colourAt = (value, { thresholds }) =>
  thresholds?.steps.filter((step) => step.value !== null && value >= step.value).at(-1)?.color ?? "";

export const numberOf = (/** @type {Series | undefined} */ series) => Number(series?.value?.[1]);

/** @param {Panel} panel */
export const seriesOf = ({ targets }) => targets.flatMap(({ legendFormat, result }) =>
  result.map((series) => ({ ...series, name: legendFormat.replace(/{{(\w+)}}/g, (_, label) => series.metric[label] ?? "") })));

/**
 * An element of a drawing.
 * @param {string} tag
 * @param {Record<string, string | number>} attributes
 * @param {(Node | string)[]} children
 */
export function shape(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, String(value));
  element.append(...children);
  return element;
}
