// Starts an errand. Its forms come from the agent, and are shown as the set-up's are.
/** @import { Errand } from "./types" */
import { call } from "./agent.js";
import { attempt, make } from "./dom.js";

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
    dispatchEvent(new Event("errand"));
  });
  return make("button", { type: "button", ariaLabel: longLabel ?? null, onclick }, label);
}

/** Has the verdict asked anew. */
export const askAgain = () => void dispatchEvent(new Event("changed"));
