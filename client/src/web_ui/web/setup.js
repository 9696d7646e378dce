// Drives the setup wizard and the actions: polls the agent, shows each question, and sends its answer.
//
// The agent's child process cannot go back. A step back therefore restarts it, and replays the earlier answers.
/** @import { Answer, Question, Screen, Stand } from "./types" */
import { call } from "./agent.js";
import { attempt, fill, make, part, showProgress, told, typed } from "./dom.js";
import { forgetErrand, hasOwnErrand, restartErrand } from "./errand.js";
import { screenOf } from "./questions.js";
import { remember, sorted } from "./remaining.js";

/** @typedef {{ question: Question, screen: Screen, answer: Answer }} Step */

/** The number of the question that is on the screen. */
let shown = -1;
/** @type {{ question: Question, screen: Screen } | null} */
let current = null;
let isErrand = false;
/** The answers so far. They may hold the words, so they go with the last screen. @type {Step[]} */
let trail = [];
/** The steps whose answers are still to be sent again. @type {Step[]} */
let toRepeat = [];
/** The later steps, whose screens come back as they were filled in. @type {Step[]} */
let toRestore = [];
/** The way in that those steps belong to. @type {string | undefined} */
let chosenWay;
/** The turn of the setup whose final messages were already passed on. */
let endedTurn = -1;

/** An answer to one of these questions stays valid even if its defaults and figures change. */
const KNOWN_BY_KIND = ["words", "folders", "space", "door"];

/**
 * Returns what identifies a question across runs. The free space is left out, because it always differs.
 * @param {Question} question
 */
const identity = (question) =>
  (KNOWN_BY_KIND.includes(question.ask) ? question.ask : JSON.stringify(question, (key, value) => (key === "free" ? undefined : value)));

/**
 * Removes a question's step from a list, with the steps before it: a second run skips what the first has done.
 * @param {Step[]} steps
 * @param {Question} question
 */
const takeStep = (steps, question) => steps.splice(0, steps.findIndex((step) => identity(step.question) === identity(question)) + 1).at(-1);

/**
 * Returns whether an answer had no side effects, so that it can be replayed.
 * @param {Step} step
 */
function isRepeatable({ question, answer }) {
  switch (question.ask) {
    case "form": return question.is_question;
    // A code works only once.
    case "way": return answer.way !== "another" || !answer.text?.trim();
    case "computer": case "recovery": return !answer.yes;
    case "earlier": case "words": case "address": case "search-dht": case "disk": case "link": case "folders": case "alone": return true;
    default: return false;
  }
}

/**
 * Returns whether an answer can be replayed after a failure. Answers about the node may have taken effect, but they
 * are idempotent.
 * @param {Step} step
 */
const isRetryable = (step) => isRepeatable(step) || ["space", "harm", "router", "dht", "door"].includes(step.question.ask);

/** @param {Stand} stand */
function showButtons({ asked, error, ended }) {
  const question = asked?.question;
  const isLast = question?.ask === "form" && question.is_last;
  const canGoBack = trail.length > 0 && trail.every(isRepeatable) && (question ? !isLast : error !== null && !isErrand)
    && (!isErrand || hasOwnErrand());
  part("setup-go").hidden = ended || (!asked && !current) || (question?.ask === "form" && !question.go);
  part("setup-back").hidden = !canGoBack;
  part("setup-retry").hidden = error === null || isErrand || trail.length === 0;
  part("setup-anew").hidden = (canGoBack && !isErrand) || (!ended && (!question || question.ask === "way" || isLast));
  fill("setup-anew", !isErrand ? "Start again" : ended ? "Close" : "Cancel");
}

/** @param {NonNullable<Stand["asked"]>} asked */
function showQuestion({ question, trouble }) {
  // A repeated question keeps what the user has typed.
  const refused = trouble && trail.at(-1)?.question.ask === question.ask ? trail.pop() : undefined;
  // The answer on this screen may change the later questions, so no later answer is replayed unseen.
  toRestore.unshift(...toRepeat.splice(0));
  const screen = (refused ?? takeStep(toRestore, question))?.screen ?? screenOf(question, send);
  if (screen !== current?.screen) {
    fill("setup-title", screen.title);
    fill("setup-go", screen.go ?? "Continue");
    part("setup-body").replaceChildren(...screen.parts);
    part("setup-title").focus();
  }
  current = { question, screen };
  part("setup-said").classList.toggle("error", trouble !== null);
  fill("setup-said", trouble && !trouble.plain ? "That has not worked." : "", ...(trouble ? told(trouble) : []));
  // The agent exits after this answer, so it may never reply.
  if (screen.go === "") call("guide", { answer: [shown, {}], anew: false }).catch(() => null);
}

/** @param {Stand} stand */
function show(stand) {
  const { turn, asked, warnings, error, ended, progress } = stand;
  isErrand = stand.is_errand;
  if (asked && turn !== shown) {
    shown = turn;
    const step = asked.trouble ? undefined : takeStep(toRepeat, asked.question);
    if (step) return void answerWith(step);
    showQuestion(asked);
  }
  const isWaiting = !asked && !ended;
  typed("setup-fields", HTMLFieldSetElement).disabled = !asked;
  part("setup-wait").hidden = !isWaiting;
  fill("setup-progress", showProgress("setup-wait", isWaiting ? progress : null));
  showButtons(stand);
  if (isErrand && !current) fill("setup-title", ended ? "That cannot be done now" : "One moment…");
  fill("setup-warnings", ...sorted(warnings, (warning) => make("div", {}, ...told(warning))));
  if (!error) return;
  part("setup-said").classList.add("error");
  fill("setup-said", "That has not worked. ", ...told(error));
}

/** Removes the recovery phrase from the page. */
export function clearSetup() {
  shown = -1;
  current = null;
  forgetErrand();
  trail = [];
  toRepeat = [];
  toRestore = [];
  part("setup-body").replaceChildren();
  fill("setup-said");
}

/** Shows the state of the dialogue, and returns whether it still needs the screen. */
export async function followSetup() {
  if (current?.screen.go === "") return true;
  const stand = await call("guide", { anew: false });
  if (stand && (!stand.ended || stand.error)) return (show(stand), true);
  clearSetup();
  if (stand && stand.turn !== endedTurn && stand.warnings.some(({ plain }) => plain)) remember(stand.warnings);
  endedTurn = stand?.turn ?? endedTurn;
  return false;
}

/** @param {Step} step */
const answerWith = (step) => attempt("setup-said", async () => {
  trail.push(step);
  // The next poll shows the result, so that this poll ends before that one begins.
  await call("guide", { answer: [shown, step.answer], anew: false });
});

/** @param {Answer} answer */
function send(answer) {
  if (!current) return;
  if (answer.way && answer.way !== chosenWay) {
    chosenWay = answer.way;
    toRestore = [];
  }
  typed("setup-fields", HTMLFieldSetElement).disabled = true;
  answerWith({ ...current, answer });
}

/**
 * Restarts the dialogue, replays the given number of steps, and then shows the later ones as they were filled in.
 * @param {number} count
 */
const repeat = (count) => attempt("setup-said", async () => {
  // A second click finds the trail empty.
  if (trail.length === 0) return;
  typed("setup-fields", HTMLFieldSetElement).disabled = true;
  // A run that failed early has not reached all the answers of the run before it.
  toRestore = [...trail.slice(count), ...toRepeat, ...toRestore];
  toRepeat = trail.slice(0, count);
  trail = [];
  await (isErrand ? restartErrand() : call("guide", { anew: true }));
});

part("setup-form").onsubmit = (event) => {
  event.preventDefault();
  if (current) send(current.screen.read());
};
part("setup-back").onclick = () => repeat(trail.length - 1);
part("setup-retry").onclick = () => {
  const changing = trail.findIndex((step) => !isRetryable(step));
  repeat(changing < 0 ? trail.length : changing);
};
part("setup-anew").onclick = () => attempt("setup-said", async () => {
  clearSetup();
  await call("guide", { anew: true });
});
