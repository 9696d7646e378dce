// Starts an action, such as inviting a friend. Its forms come from the agent, and setup.js shows them.
/** @import { Errand } from "./types" */
import { call } from "./agent.js";
import { attempt, make } from "./dom.js";

/** @type {Errand | null} */
let last = null;

/** Whether this tab started the running action. */
export const hasOwnErrand = () => last !== null;
export const forgetErrand = () => void (last = null);

/** Restarts this tab's last action from its first form. */
export const restartErrand = async () => void (last && (await call("errand", { errand: last })));

/**
 * Returns a button that starts an action. Errors are shown in the element `said`.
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

/** Triggers a refresh of the status. */
export const askAgain = () => void dispatchEvent(new Event("changed"));
