// The engine's problems, each with a button for its remedy. Nothing is judged here.
/** @import { Problem, Remedy, Status } from "./types" */
import { attempt, capital, fill, make, part } from "./dom.js";

const backUp = () => part("back-up").click();
const show = (/** @type {string} */ view) => () => location.assign(`#${view}`);

/** The remedies that the page can carry out, or that one of its views has a form for. */
const ACTIONS = new Map([
  ["back-up", backUp],
  ["run-agent", backUp],
  ["recover", backUp],
  ["gaps", () => part("gaps-part").scrollIntoView()],
  ["set-up", show("settings")],
  ["retire", show("settings")],
  ["loss", show("find")],
]);

/** @param {Remedy | null} remedy */
function controls(remedy) {
  if (!remedy) return [];
  const action = ACTIONS.get(remedy.action);
  if (action) return [make("button", { onclick: action }, remedy.label)];
  const copy = () => attempt("home-said", async () => {
    await navigator.clipboard.writeText(remedy.line);
    return "Copied. Paste it into a terminal.";
  });
  return [make("span", {}, `${remedy.label}: `, make("code", {}, remedy.line), " ", make("button", { onclick: copy }, "Copy the command"))];
}

/** @param {Pick<Problem, "text" | "advice" | "remedy">} problem */
const line = ({ text, advice, remedy }) =>
  make("li", {}, make("div", {}, `${capital(text)}.`, make("small", {}, advice)), ...controls(remedy));

/**
 * @param {Status} status
 * @param {string[]} undelivered
 */
export function showProblems({ answer, safety, problems }, undelivered) {
  const inAnswer = problems.find(({ text }) => answer.text.includes(text));
  if (inAnswer?.remedy) fill("advice", inAnswer.advice, " ", ...controls(inAnswer.remedy));
  const rest = [
    ...problems.filter((problem) => problem !== inAnswer),
    ...(safety.text.endsWith("not affected.") ? [{ text: "another member’s data needs care", advice: safety.text, remedy: null }] : []),
    ...undelivered.map((why) => ({ text: "a notice has not reached you", advice: `By ${why}.`, remedy: null })),
  ];
  part("problems-part").hidden = rest.length === 0;
  fill("problems", ...rest.map(line));
}
