// The engine's problems, each with a button for its remedy. Nothing is judged here.
/** @import { Errand, Problem, Remedy, Role, Status } from "./types" */
import { call } from "./agent.js";
import { attempt, capital, fill, folded, make, part } from "./dom.js";
import { askAgain, errandButton } from "./errand.js";
import { plainPart } from "./plain.js";

const backUp = () => part("back-up").click();
const show = (/** @type {string} */ view) => () => location.assign(`#${view}`);

/** The remedies that need no form, or that one of the views has a form for. */
const ACTIONS = new Map([
  ["back-up", backUp],
  ["run-agent", backUp],
  ["recover", backUp],
  ["gaps", () => part("gaps-part").scrollIntoView()],
  ["set-up", show("settings")],
  ["loss", show("find/deleted")],
]);

/**
 * The errand for a remedy, unless it is another member's to carry out.
 * @param {Remedy} remedy
 * @param {string} subject
 * @param {Role} role
 * @returns {Errand | false}
 */
function errandOf({ action, command }, subject, { governs, hasNode }) {
  const id = command.slice(-1);
  switch (action) {
    case "give-space": return { do: hasNode ? "space" : "join-again" };
    case "join-again": case "leave": case "start": return { do: action };
    case "take-over": return hasNode && { do: action };
    case "invite": return governs && { do: action };
    case "retire-machine": return hasNode && { do: "remove", machines: id, vaults: [] };
    case "evict-machine": return governs && { do: "remove", machines: id, vaults: [] };
    case "end-vault": return governs && { do: "remove", machines: [], vaults: id };
    case "choose-scheme": case "schemes": return governs && { do: "scheme" };
    default: return { do: "remedy", action, subject };
  }
}

/**
 * @param {Problem} problem
 * @param {Role} role
 */
function remedyButtons({ remedy, subject }, role) {
  if (!remedy) return [];
  const action = ACTIONS.get(remedy.action);
  if (action) return [make("button", { onclick: action }, remedy.label)];
  const errand = errandOf(remedy, subject, role);
  return errand ? [errandButton(remedy.label, errand, "home-said")] : [];
}

/** @param {Problem} problem */
const details = ({ text, advice, remedy }) => folded(`${capital(text)}. ${advice} `, make("code", {}, remedy?.line ?? ""));

/**
 * @param {Problem} problem
 * @param {Role} role
 */
function line(problem, role) {
  const { summary: [what, then], subject, dismissal: token } = problem;
  const about = plainPart(subject) && problem.text.includes(subject) ? [make("bdi", {}, `${subject}: `)] : [];
  const item = make("li", {}, make("div", {}, make("b", {}, ...about, what), ` ${then}`, details(problem)), ...remedyButtons(problem, role));
  if (!token) return item;
  const onclick = () => attempt("home-said", async () => {
    await call("dismiss", { token });
    item.remove();
    askAgain();
  });
  item.append(make("button", { onclick, ariaLabel: `Dismiss: ${what}` }, "Dismiss"));
  return item;
}

/**
 * @param {[string, string]} summary
 * @param {string} text
 * @returns {Problem}
 */
const remark = (summary, text) => ({ kind: "", summary, text: text.replace(/\.$/, ""), advice: "", subject: "", remedy: null, dismissal: null });

/**
 * @param {Status} status
 * @param {string[]} undelivered
 * @param {Role} role
 */
export function showProblems({ answer, safety, problems }, undelivered, role) {
  const inAnswer = problems.find(({ text }) => answer.text.includes(text));
  if (inAnswer) fill("advice", inAnswer.summary[1], " ", ...remedyButtons(inAnswer, role), details(inAnswer));
  const rest = [
    ...problems.filter((problem) => problem !== inAnswer),
    ...(safety.text.endsWith("not affected.") ? [remark(["Another member’s data needs care.", "Yours is not affected."], safety.text)] : []),
    ...undelivered.map((why) => remark(["A notice has not reached you.", "Under Settings, choose how you are told."], `By ${why}`)),
  ];
  part("problems-part").hidden = rest.length === 0;
  fill("problems", ...rest.map((problem) => line(problem, role)));
  return inAnswer;
}
