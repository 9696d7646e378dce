// Builds elements from text, never from HTML, and words sizes and times.
import { plainPart } from "./plain.js";

/**
 * @template {HTMLElement} Type
 * @param {string} id
 * @param {new () => Type} type
 */
export function typed(id, type) {
  const found = document.getElementById(id);
  if (found instanceof type) return found;
  throw new Error(`the page lacks #${id}`);
}

/** @param {string} id */
export const part = (id) => typed(id, HTMLElement);

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Partial<HTMLElementTagNameMap[Tag]>} properties
 * @param {(Node | string)[]} children
 * @returns {HTMLElementTagNameMap[Tag]}
 */
export function make(tag, properties, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

/**
 * @param {() => void} onclick
 * @param {(Node | string)[]} children
 */
export const plainButton = (onclick, ...children) => make("button", { type: "button", className: "plain", onclick }, ...children);

/**
 * Changes an element only if its text would change, so that a screen reader does not repeat it.
 * @param {string} id
 * @param {(Node | string)[]} children
 */
export function fill(id, ...children) {
  const draft = make("div", {}, ...children);
  if (draft.textContent !== part(id).textContent) part(id).replaceChildren(...draft.childNodes);
}

/** @param {string} text */
export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** @param {(Node | string)[]} children */
export const folded = (...children) => make("details", {}, make("summary", {}, "Details"), make("p", {}, ...children));

/**
 * A text without commands, ids and the system's errors. If it had any, all of it follows, folded away.
 * @param {string} text
 */
export const plainly = (text) => (plainPart(text) === text ? [text] : [plainPart(text), folded(text)]);

/**
 * Does some work, and shows its sentence or its error in the element `id`.
 * @param {string} id
 * @param {() => Promise<string | void>} work
 */
export async function attempt(id, work, meanwhile = "") {
  const say = (/** @type {string} */ text, isError = false) => {
    part(id).classList.toggle("error", isError);
    fill(id, ...plainly(text));
  };
  say(meanwhile);
  try {
    say((await work()) ?? "");
  } catch (error) {
    if (error instanceof Error && error.name !== "AbortError") say(`That has not worked: ${error.message}.`, true);
  }
}

/**
 * Opens a dialog, and says whether it was closed with yes.
 * @param {string} id
 * @returns {Promise<boolean>}
 */
export function decide(id) {
  const dialog = typed(id, HTMLDialogElement);
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => (dialog.onclose = () => dialog.open || resolve(dialog.returnValue === "yes")));
}

/**
 * @param {string} question
 * @param {string} yes
 */
export function agrees(question, yes) {
  fill("question", question);
  fill("agree", yes);
  return decide("asker");
}

/**
 * Makes a function that runs so many jobs at once. A browser has six connections, and clicks need some.
 * @param {number} free
 */
export function queue(free) {
  /** @type {(() => Promise<void>)[]} */
  const jobs = [];
  return async (/** @type {() => Promise<void>} */ job) => {
    jobs.push(job);
    if (free === 0) return;
    free -= 1;
    for (let next; (next = jobs.shift()); ) await next();
    free += 1;
  };
}

/** @param {number} bytes */
export function size(bytes) {
  const power = Math.min(5, Math.floor(Math.log10(Math.max(1, bytes) * 1.0005) / 3));
  return `${Number((bytes / 1000 ** power).toPrecision(3))} ${["B", "kB", "MB", "GB", "TB", "PB"][power]}`;
}

/**
 * @param {number} number
 * @param {string} noun
 */
export const count = (number, noun) => `${number.toLocaleString()} ${noun}${number === 1 ? "" : "s"}`;

/** @param {number} seconds */
export function span(seconds) {
  if (seconds < 5400) return count(Math.max(1, Math.round(seconds / 60)), "minute");
  return seconds < 172_800 ? count(Math.round(seconds / 3600), "hour") : count(Math.round(seconds / 86_400), "day");
}

const DATES = new Intl.DateTimeFormat(undefined, {
  weekday: "short", day: "numeric", month: "short", year: "numeric", hour: "2-digit", minute: "2-digit",
});

/** @param {number} ms */
export const date = (ms) => DATES.format(Math.min(ms, 8e15));

/**
 * Moves a bar, and returns the same in words.
 * @param {string} id
 * @param {import("./types").Progress | null} progress
 */
export function showProgress(id, progress) {
  const bar = typed(id, HTMLProgressElement);
  if (progress?.total && progress.bytes < progress.total) bar.value = progress.bytes / progress.total;
  else bar.removeAttribute("value");
  if (!progress) return "";
  const total = progress.total ? ` of ${size(progress.total)}` : "";
  return `${size(progress.bytes)}${total}${progress.seconds_left ? `, about ${span(progress.seconds_left)} left` : ""}`;
}
