// The first screen. It never goes on showing a "Yes" that it cannot confirm.
/** @import { Activity, Problem, Status } from "./types" */
import { call } from "./agent.js";
import { showClub } from "./club.js";
import { offerDisks, showCopies } from "./copies.js";
import { attempt, capital, count, date, fill, folded, make, part, plainly, showProgress, size, span, typed } from "./dom.js";
import { showDoors } from "./doors.js";
import { showGaps } from "./gaps.js";
import { showNights } from "./nights.js";
import { plainPart } from "./plain.js";
import { showProblems } from "./problems.js";

/** How long a verdict is shown before it is asked again, and one that is not known. */
const VERDICT_MS = 60_000;
const UNKNOWN_MS = 5000;

const HOLDS = {
  paused: "for the end of the pause", metered: "for a connection that is not metered",
  battery: "for a fuller battery", hours: "for the hours that you have set",
};

let dueMs = 0;
let isAsking = false;
let isPaused = false;
let lastRun = "";
/** Counts the changes, as a verdict that was asked before one is out of date. */
let changes = 0;
let lastGood = "";
/** @type {Status | null} */
let status = null;

/**
 * @param {string} id
 * @param {string} figure
 */
const tile = (id, figure, note = "") => fill(id, make("p", { className: "figure" }, figure), make("small", {}, note));

/**
 * @param {Status["safety"]} verdict
 * @param {Problem} [problem] The one that the verdict names. It has shown its own advice.
 */
function showVerdict({ answer, text, advice }, problem) {
  const homely = (/** @type {string} */ words) => words.replace(/\bthe zone(s?) /g, "the home$1 ").replace(/ of one vault/g, "");
  const [, first = "", rest = ""] = text.match(/^([^.:]*)[.:]? ?(.*)$/s) ?? [];
  const isPlain = plainPart(rest) === rest;
  part("verdict").className = answer;
  fill("answer", make("strong", {}, plainPart(`${first}.`) || `${capital(answer)}.`), " ", !isPlain && problem ? problem.summary[0] : capital(homely(plainPart(rest))));
  if (!problem) fill("advice", ...(isPlain ? plainly(homely(advice ?? "")) : [plainPart(advice ?? ""), folded(text, " ", advice ?? "")]));
}

/** @param {unknown} why */
const doubt = (why) => showVerdict({ answer: "unknown", text: `Not known: ${why instanceof Error ? why.message : why}.`, advice: null });

/** @param {string[]} undelivered */
async function askVerdict(undelivered) {
  if (status && Date.now() > dueMs + VERDICT_MS) doubt("asking the machines again");
  isAsking = true;
  const asked = changes;
  const hasNode = await showDoors();
  status = await call("verdict", {}).catch((error) => (doubt(error), null));
  isAsking = false;
  dueMs = Date.now() + (asked !== changes ? 0 : status && status.safety.answer !== "unknown" ? VERDICT_MS : UNKNOWN_MS);
  if (!status) return;
  const { answer, last_backup: last, room, share } = status;
  const role = { hasNode, governs: hasNode && status.club.some(({ own, nodes }) => own && nodes.some(({ invites }) => invites)) };
  showVerdict(answer, showProblems(status, undelivered, role));
  showGaps(status);
  showClub(status, role);
  offerDisks();
  if (last) {
    const age = (Date.now() - last.time_ms) / 1000;
    const about = `${date(last.time_ms)}, ${size(last.bytes)} of ${last.host}${last.complete ? "" : ", not finished"}`;
    tile("last", age < 90 ? "Just now" : `${span(age)} ago`, about);
  } else {
    tile("last", status.other_backups ? "None yet" : "Not known", lastGood);
  }
  const left = room.cluster_bytes === null ? "Not known" : `${size(Math.min(room.cluster_bytes, room.quota_bytes ?? Infinity))} left`;
  tile("room", left, share ? `You give ${size(share.given_bytes)}, and take ${size(share.taken_bytes)} with spare copies.` : "");
}

/** The long steps that follow a backup, by the word of their progress. */
const STEPS = new Map([["checking", "Checking a sample: "], ["mending", "Mending older backups: "], ["pruning", "Freeing space: "], ["coding", "Adding spare copies: "], ["fetching", "Bringing files back: "]]);

/** @param {Activity} activity */
function showActivity({ working, progress, waits_for: hold, next_ms: next, paused_until_ms: pause, runs }) {
  isPaused = pause !== null;
  const good = runs.find(({ outcome }) => outcome === "done");
  lastGood = good ? `This machine made one on ${date(good.begun_ms)}.` : "";
  if (pause) tile("next", "Paused", `until ${date(pause)}`);
  else if (hold && !working) tile("next", "Waiting", HOLDS[hold]);
  else if (working || next <= Date.now()) tile("next", "Now");
  else tile("next", `In ${span((next - Date.now()) / 1000)}`, date(next));
  fill("pause", pause ? "Resume" : "Pause");
  part("pause-time").hidden = isPaused;
  part("back-up").ariaDisabled = String(working);
  part("backup-bar").hidden = !working;
  const done = showProgress("backup-bar", progress);
  const step = STEPS.get(progress?.progress ?? "") ?? "";
  fill("working", progress ? step + done : working ? "Backing up…" : "");
  const lines = runs.map(({ begun_ms: ms, text: [first = "", ...rest] }) =>
    make("li", {}, make("time", {}, date(ms)), make("div", {}, ...plainly(first), ...rest.map((text) => make("small", {}, ...plainly(capital(text)))))));
  if (lines.length > 0) fill("runs", ...lines);
}

/** For so long the end of a recovery is shown. */
const RECOVERED_MS = 7 * 86_400_000;

/** @param {Activity | null} activity */
function showRecovery(activity) {
  const recovery = activity?.recovery;
  part("recovery").hidden = !recovery || (recovery.ended_ms ?? Infinity) < Date.now() - RECOVERED_MS;
  if (!recovery) return;
  const { host, bytes, total_bytes: total, files, put_aside: aside, left_out: lost, reasons, ended_ms: ended } = recovery;
  const lines = ended ? [`From ${host}: ${count(files, "file")}.`] : [
    `${size(activity.progress?.bytes ?? bytes)} of ${size(total)} from ${host}. You can work meanwhile, and switch the computer off. Backups begin after that.`,
    ...(recovery.waits ? ["Some files wait for machines that are off. Ask your friends to switch them on."] : []),
  ];
  if (aside > 0) lines.push(`Put aside, so that nothing here is overwritten: ${count(aside, "file")}, in ${recovery.aside}.`);
  if (recovery.awaits_last_backup) lines.push(`Switch ${host} on once more. It is retired after its next backup without a gap.`);
  else if (recovery.provisional) lines.push("Machines that are off may know a newer backup. Its files follow once they are on.");
  lines.push(...recovery.notes);
  if (lost > 0) lines.push(`${count(lost, "file")} could not come back yet. “Find files” shows whether an earlier backup has one.`);
  lines.push(...reasons);
  const title = !ended ? "Your files are coming back" : lost > 0 || recovery.partial ? "Not all your files are back"
    : recovery.provisional ? "Newer files may follow" : "Your files are back";
  fill("recovery", make("h2", {}, title), ...lines.map((line) => make("p", {}, ...plainly(line))));
}

function noteChange() {
  changes += 1;
  dueMs = Math.min(dueMs, Date.now());
}

export async function refresh() {
  try {
    const activity = await call("activity", {});
    part("back-up").hidden = !activity;
    if (activity) showActivity(activity);
    else tile("next", "Not planned here", "Choose folders under Settings.");
    showRecovery(activity);
    part("nights-part").hidden = !activity;
    if (activity) showNights(activity);
    part("copies-part").hidden = !activity;
    showCopies(activity?.copies ?? []);
    const run = JSON.stringify([activity?.runs[0], activity?.undelivered]);
    if (run !== lastRun) noteChange();
    lastRun = run;
    const isShown = !part("home-view").hidden || !part("club-view").hidden;
    if (!isAsking && Date.now() >= dueMs && isShown) askVerdict(activity?.undelivered ?? []);
  } catch (error) {
    doubt(error);
    dueMs = 0;
  }
}

addEventListener("changed", noteChange);
part("back-up").onclick = () => attempt("home-said", async () => {
  if (part("back-up").ariaDisabled === "true") return;
  part("back-up").ariaDisabled = "true";
  await call("back-up", {});
});
part("pause").onclick = () => attempt("home-said", async () => {
  await call("pause", { minutes: isPaused ? 0 : Number(typed("pause-time", HTMLSelectElement).value) });
  await refresh();
});
