// Starts an errand. Its forms come from the agent, and are shown as the set-up's are.
/** @import { Errand } from "./types" */
import { call } from "./agent.js";
import { attempt, make } from "./dom.js";

/** @type {Errand | null} */
let last = null;

/** Whether this tab has started the errand that runs. */
export const hasOwnErrand = () => last !== null;
export const forgetErrand = () => void (last = null);

/** Starts the last errand of this tab again, from its first form. */
export const restartErrand = async () => void (last && (await call("errand", { errand: last })));

/**
 * A button that starts an errand. An error goes to the element `said`.
 * @param {string} label
 * @param {Errand} errand
 * @param {string} said
 * @param {string} [longLabel] For a screen reader, where several buttons have the same label.
 */
export function errandButton(label, errand, said, longLabel) {
  const onclick = () => attempt(said, async () => {
    await call("errand", { errand });
    last = errand;
    dispatchEvent(new Event("errand"));
  });
  return make("button", { type: "button", ariaLabel: longLabel ?? null, onclick }, label);
}

/** Has the verdict asked anew. */
export const askAgain = () => void dispatchEvent(new Event("changed"));
